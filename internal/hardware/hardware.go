// Package hardware describes the NUMA nodes, GPUs and NICs of a host, and ranks the NICs for each memory location. It does no I/O; package
// sysfs reads the description.
package hardware

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Unknown stands for a number that the kernel does not report.
const Unknown = -1

// Host is the hardware of one host.
type Host struct {
	Nodes      []Node      `json:"numa_nodes"` // at least one
	GPUs       []GPU       `json:"gpus"`
	NICs       []NIC       `json:"rdma_devices"`
	Interfaces []Interface `json:"interfaces"`
	// Grace says that the CPUs are NVIDIA Grace. The GPUs are then attached by NVLink-C2C, and every NIC reaches them through the CPU.
	Grace bool `json:"grace,omitempty"`
}

// Node is a NUMA node.
type Node struct {
	ID          int         `json:"id"`
	CPUs        string      `json:"cpus"` // such as "0-31,64-95"
	MemoryBytes uint64      `json:"memory_bytes"`
	Distances   map[int]int `json:"distances,omitempty"` // to each node, from the firmware; 10 is local
}

// PCI is the position of a device in the PCIe tree. A software device has no Address.
type PCI struct {
	Address string   `json:"address,omitempty"`
	Node    int      `json:"numa_node"`             // or Unknown
	Root    string   `json:"host_bridge,omitempty"` // such as "pci0000:00"
	Bridges []string `json:"bridges,omitempty"`     // the root port, then the upstream and downstream port of each switch
}

// NIC is an RDMA device.
type NIC struct {
	Name  string `json:"name"`
	PCI   PCI    `json:"pci"`
	Ports []Port `json:"ports"`
}

// Port is a port of an RDMA device.
type Port struct {
	Number    int     `json:"number"`
	State     string  `json:"state"`      // ACTIVE, DOWN, INIT or ARMED
	LinkLayer string  `json:"link_layer"` // InfiniBand or Ethernet
	Gbps      float64 `json:"gbps"`
	Interface string  `json:"interface,omitempty"` // the network interface of a RoCE port
}

// Active reports whether the port can carry traffic.
func (p Port) Active() bool { return strings.HasPrefix(p.State, "ACTIVE") }

// Down reports whether the device is known to have no active port.
func (n NIC) Down() bool { return len(n.Ports) > 0 && !slices.ContainsFunc(n.Ports, Port.Active) }

// Gbps returns the rate of the fastest active port, or 0.
func (n NIC) Gbps() (rate float64) {
	for _, p := range n.Ports {
		if p.Active() {
			rate = max(rate, p.Gbps)
		}
	}
	return rate
}

// Interface is a network interface that is backed by hardware.
type Interface struct {
	Name string  `json:"name"`
	PCI  PCI     `json:"pci"`
	Up   bool    `json:"up"`
	Gbps float64 `json:"gbps,omitempty"`
	MTU  int     `json:"mtu"`
}

// GPU is an NVIDIA GPU.
type GPU struct {
	Index       int            `json:"index"`      // as in nvidia-smi
	CUDA        int            `json:"cuda_index"` // Unknown if CUDA_VISIBLE_DEVICES hides it
	Name        string         `json:"name,omitempty"`
	UUID        string         `json:"uuid,omitempty"`
	PCI         PCI            `json:"pci"`
	NVLinks     map[string]int `json:"nvlinks,omitempty"` // active links to other GPUs, by PCI address
	SwitchLinks int            `json:"nvswitch_links,omitempty"`
}

// LinksTo returns the number of NVLinks that join two GPUs, directly or through NVSwitches.
func (g GPU) LinksTo(other GPU) int {
	return g.NVLinks[other.PCI.Address] + min(g.SwitchLinks, other.SwitchLinks)
}

// NumberGPUs sets each GPU's CUDA index from the value of CUDA_VISIBLE_DEVICES, or to its Index if that is empty. As in CUDA,
// the list ends at the first entry that names no GPU.
func (h *Host) NumberGPUs(visible string) {
	for i := range h.GPUs {
		h.GPUs[i].CUDA = Unknown
		if visible == "" {
			h.GPUs[i].CUDA = h.GPUs[i].Index
		}
	}
	for n, entry := range strings.Split(visible, ",") {
		entry = strings.TrimSpace(entry)
		i := slices.IndexFunc(h.GPUs, func(g GPU) bool {
			return entry == strconv.Itoa(g.Index) || len(entry) > len("GPU-") && strings.HasPrefix(g.UUID, entry)
		})
		if i < 0 || h.GPUs[i].CUDA != Unknown {
			return
		}
		h.GPUs[i].CUDA = n
	}
}

// NIC returns the device with this name. If there is none, it returns a placeholder that has only the name.
func (h *Host) NIC(name string) (nic NIC, found bool) {
	if i := slices.IndexFunc(h.NICs, func(n NIC) bool { return n.Name == name }); i >= 0 {
		return h.NICs[i], true
	}
	return NIC{Name: name, PCI: PCI{Node: Unknown}}, false
}

// NICNames returns the names of all RDMA devices.
func (h *Host) NICNames() (names []string) {
	for _, n := range h.NICs {
		names = append(names, n.Name)
	}
	return names
}

// Distance classifies the PCIe path between two devices, with the names of nvidia-smi. Lower is closer.
type Distance int

// The distances.
const (
	PIX Distance = iota
	PXB
	PHB
	NODE
	Unplaced // a software device, or one whose NUMA node is unknown
	SYS
)

func (d Distance) String() string { return [...]string{"PIX", "PXB", "PHB", "NODE", "?", "SYS"}[d] }

// Meaning describes the distance in words.
func (d Distance) Meaning() string {
	return [...]string{"same PCIe switch", "several PCIe switches, no host bridge", "same PCIe host bridge", "same NUMA node",
		"position unknown", "another NUMA node"}[d]
}

// Between returns the distance between two devices.
func Between(a, b PCI) Distance {
	if a.Address == "" || b.Address == "" || a.Root != b.Root {
		return FromNode(a.Node, b)
	}
	shared := 0
	for shared < min(len(a.Bridges), len(b.Bridges)) && a.Bridges[shared] == b.Bridges[shared] {
		shared++
	}
	switch {
	case shared == 0 && FromNode(a.Node, b) == SYS: // a virtual machine can have one host bridge for all nodes
		return SYS
	case shared == 0:
		return PHB
	case max(len(a.Bridges), len(b.Bridges)) <= shared+1:
		return PIX
	}
	return PXB
}

// FromNode returns the distance of a device from the memory of a NUMA node.
func FromNode(node int, device PCI) Distance {
	switch {
	case node == Unknown || device.Node == Unknown:
		return Unplaced
	case node == device.Node:
		return NODE
	}
	return SYS
}

// CPULocation names the memory of a NUMA node.
func CPULocation(node int) string { return fmt.Sprintf("cpu:%d", node) }

// CUDALocation names the memory of a GPU.
func CUDALocation(index int) string { return fmt.Sprintf("cuda:%d", index) }

// Within returns the named NICs whose distance from a GPU is at most level. The levels are NCCL's: loc, pix, pxb, phb and sys, where phb
// covers the whole NUMA node. A device that sysfs does not show counts as near.
func (h *Host) Within(level string, gpu PCI, names []string) (near []string) {
	limit, some := map[string]Distance{"pix": PIX, "pxb": PXB, "phb": Unplaced, "sys": SYS}[level]
	for _, name := range names {
		if nic, _ := h.NIC(name); some && (gpu.Root == "" || nic.PCI.Root == "" || Between(gpu, nic.PCI) <= limit) {
			near = append(near, name)
		}
	}
	return near
}
