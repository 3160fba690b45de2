// Package sysfs reads the hardware of this host from sysfs: NUMA nodes, the PCIe tree, RDMA devices and their counters, and
// GPUs. It does not load NVML, which device/nvlink does.
package sysfs

import (
	"cmp"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/Mellanox/rdmamap"

	"github.com/serry-project/serry/internal/hardware"
)

// root is the directory that holds sys and proc.
var root = "/"

// UseRoot makes the whole process read the sys and proc in dir, until restore is called. It is not safe for concurrent use,
// because rdmamap keeps its directory in a global variable.
func UseRoot(dir string) (restore func()) {
	oldRoot, oldClass := root, rdmamap.RdmaClassDir
	root, rdmamap.RdmaClassDir = dir, filepath.Join(dir, "sys/class/infiniband")
	return func() { root, rdmamap.RdmaClassDir = oldRoot, oldClass }
}

// RDMADir returns the directory that lists the RDMA devices.
func RDMADir() string { return filepath.Join(root, "sys/class/infiniband") }

// Host returns the NUMA nodes and RDMA devices. Whatever cannot be read is left out.
func Host() *hardware.Host {
	h := &hardware.Host{Nodes: nodes(), GPUs: []hardware.GPU{}, NICs: []hardware.NIC{}, Interfaces: []hardware.Interface{}, Grace: isGrace()}
	for _, name := range Devices() {
		h.NICs = append(h.NICs, nic(name))
	}
	return h
}

// isGrace reports whether the host has Grace CPUs. Their firmware reports a SoC id with NVIDIA's JEP106 code and the chip's number.
func isGrace() bool {
	const dir = "sys/devices"
	return slices.ContainsFunc(list(dir), func(name string) bool {
		return strings.HasPrefix(name, "soc") && read(dir, name, "soc_id") == "jep106:036b:0241"
	})
}

// Devices returns the names of the RDMA devices, with mlx5_2 before mlx5_10.
func Devices() []string { return sorted(rdmamap.GetRdmaDeviceList()) }

func sorted(names []string) []string {
	stem := func(name string) string { return strings.TrimRight(name, "0123456789") }
	slices.SortFunc(names, func(a, b string) int {
		return cmp.Or(strings.Compare(stem(a), stem(b)), len(a)-len(b), strings.Compare(a, b))
	})
	return names
}

func list(dir string) (names []string) {
	entries, _ := os.ReadDir(filepath.Join(root, dir))
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return sorted(names)
}

func read(path ...string) string {
	b, _ := os.ReadFile(filepath.Join(root, filepath.Join(path...)))
	return strings.TrimSpace(string(b))
}

// number returns the number that a text starts with, or Unknown.
func number(text string) float64 {
	first, _, _ := strings.Cut(text, " ")
	if n, err := strconv.ParseFloat(first, 64); err == nil {
		return n
	}
	return hardware.Unknown
}

// field returns what follows the name on its line.
func field(text, name string) string {
	_, rest, _ := strings.Cut(text, name)
	line, _, _ := strings.Cut(rest, "\n")
	return strings.TrimSpace(line)
}

const nodeDir = "sys/devices/system/node"

func nodeIDs() (ids []int) {
	for _, name := range list(nodeDir) {
		if id, err := strconv.Atoi(strings.TrimPrefix(name, "node")); err == nil {
			ids = append(ids, id)
		}
	}
	return ids
}

func nodes() (all []hardware.Node) {
	memory := func(meminfo string) uint64 { return uint64(max(number(field(meminfo, "MemTotal:")), 0)) << 10 }
	ids := nodeIDs()
	for _, id := range ids {
		dir := filepath.Join(nodeDir, "node"+strconv.Itoa(id))
		n := hardware.Node{ID: id, CPUs: read(dir, "cpulist"), MemoryBytes: memory(read(dir, "meminfo")), Distances: map[int]int{}}
		for i, d := range strings.Fields(read(dir, "distance")) {
			if i < len(ids) {
				n.Distances[ids[i]] = int(number(d))
			}
		}
		all = append(all, n)
	}
	if len(all) == 0 { // a kernel without NUMA
		cpus := cmp.Or(read("sys/devices/system/cpu/online"), "0-"+strconv.Itoa(runtime.NumCPU()-1))
		all = []hardware.Node{{CPUs: cpus, MemoryBytes: memory(read("proc/meminfo"))}}
	}
	return all
}

var pciAddress = regexp.MustCompile(`^[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]$`)

// position returns the PCI position of a device. It resolves the device's symlink into sys/devices, where the path lists the bridges above
// it. NCCL_TOPO_FILE overrides the result.
func position(link ...string) hardware.PCI {
	p := hardware.PCI{Node: hardware.Unknown}
	resolved, _ := filepath.EvalSymlinks(filepath.Join(root, filepath.Join(link...)))
	dir, deviceDir := "sys/devices", ""
	if at := strings.LastIndex(resolved, dir+"/"); at >= 0 {
		for part := range strings.SplitSeq(resolved[at+len(dir)+1:], "/") {
			dir = filepath.Join(dir, part)
			switch {
			case p.Root == "" && strings.HasPrefix(part, "pci") && strings.Contains(part, ":"):
				p.Root = part
			case pciAddress.MatchString(part):
				if p.Address != "" {
					p.Bridges = append(p.Bridges, p.Address)
				}
				p.Address, deviceDir = part, dir
			}
		}
	}
	if p.Address != "" {
		p.Node = max(int(number(read(deviceDir, "numa_node"))), hardware.Unknown)
	}
	if p.Node == hardware.Unknown {
		if ids := nodeIDs(); len(ids) <= 1 {
			p.Node = append(ids, 0)[0]
		}
	}
	tree, _ := PCITree() // rails.Open, serry doctor and serry topo report the error
	return tree.Place(p)
}

// Position returns the position of the device with this PCI address.
func Position(address string) hardware.PCI {
	p := position("sys/bus/pci/devices", address)
	p.Address = address
	return p
}

func nic(name string) hardware.NIC {
	dir := filepath.Join("sys/class/infiniband", name)
	n := hardware.NIC{Name: name, PCI: position(dir), Ports: Ports(name)}
	if parent := read(dir, "parent"); n.PCI.Address == "" && parent != "" { // a Soft-RoCE device takes the position of its network interface
		n.PCI = position("sys/class/net", parent)
	}
	return n
}

// Ports returns the ports of an RDMA device.
func Ports(device string) []hardware.Port {
	ports := []hardware.Port{}
	for _, port := range sorted(rdmamap.GetPorts(device)) {
		dir := filepath.Join("sys/class/infiniband", device, "ports", port)
		ports = append(ports, hardware.Port{
			Number:    int(number(port)),
			State:     field(read(dir, "state"), ":"),
			LinkLayer: read(dir, "link_layer"),
			Gbps:      max(number(read(dir, "rate")), 0),
			Interface: read(dir, "gid_attrs/ndevs/0"),
		})
	}
	return ports
}

// Interfaces returns the network interfaces that have a device, which leaves out loopback, bridges and tunnels.
func Interfaces() []hardware.Interface {
	all := []hardware.Interface{}
	for _, name := range list("sys/class/net") {
		dir := filepath.Join("sys/class/net", name)
		if _, err := os.Stat(filepath.Join(root, dir, "device")); err == nil {
			all = append(all, hardware.Interface{Name: name, PCI: position(dir), Up: read(dir, "carrier") == "1",
				Gbps: max(number(read(dir, "speed")), 0) / 1000, MTU: int(number(read(dir, "mtu")))})
		}
	}
	return all
}

// GPUs returns the NVIDIA GPUs on the PCI bus, in the order of their addresses. It does not know their NVLinks, and in a
// container it also finds those that the container may not use.
func GPUs() []hardware.GPU {
	const nvidia, displayController, dir = "0x10de", "0x03", "sys/bus/pci/devices"
	found := map[string]hardware.GPU{}
	for _, address := range list(dir) {
		if read(dir, address, "vendor") == nvidia && strings.HasPrefix(read(dir, address, "class"), displayController) {
			about := read("proc/driver/nvidia/gpus", address, "information")
			found[address] = hardware.GPU{Name: field(about, "Model:"), UUID: field(about, "GPU UUID:"), PCI: Position(address)}
		}
	}
	all := []hardware.GPU{}
	for i, address := range slices.Sorted(maps.Keys(found)) {
		g := found[address]
		g.Index, g.CUDA = i, i
		all = append(all, g)
	}
	return all
}
