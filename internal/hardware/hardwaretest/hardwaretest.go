// Package hardwaretest generates sysfs trees for tests.
package hardwaretest

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// Tree is a temporary directory that contains a fake sys directory.
type Tree struct {
	Dir string
	t   testing.TB
}

// New returns an empty tree, which package sysfs reads until the test ends.
func New(t testing.TB) *Tree {
	tree := &Tree{t.TempDir(), t}
	t.Cleanup(sysfs.UseRoot(tree.Dir))
	return tree
}

// Write writes a file of one line.
func (tree *Tree) Write(path, line string) {
	path = filepath.Join(tree.Dir, path)
	require.NoError(tree.t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(tree.t, os.WriteFile(path, []byte(line+"\n"), 0o644))
}

func (tree *Tree) link(path, target string) {
	relative, err := filepath.Rel(filepath.Dir(path), target)
	require.NoError(tree.t, err)
	path = filepath.Join(tree.Dir, path)
	require.NoError(tree.t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(tree.t, os.Symlink(relative, path))
}

// Node adds a NUMA node with 512 GiB.
func (tree *Tree) Node(id int, cpus, distances string) {
	dir := fmt.Sprintf("sys/devices/system/node/node%d/", id)
	tree.Write(dir+"cpulist", cpus)
	tree.Write(dir+"distance", distances)
	tree.Write(dir+"meminfo", fmt.Sprintf("Node %d MemTotal:       %d kB\nNode %[1]d MemFree: 1 kB", id, 512<<20))
}

// Device adds a PCI device at a path such as pci0000:00/0000:00:01.0, and returns its directory.
func (tree *Tree) Device(path, vendor, class string, node int) string {
	dir := "sys/devices/" + path
	tree.Write(dir+"/vendor", vendor)
	tree.Write(dir+"/class", class)
	tree.Write(dir+"/numa_node", fmt.Sprint(node))
	tree.link("sys/bus/pci/devices/"+filepath.Base(path), dir)
	return dir
}

// NIC adds a RoCE device with one active port of 400 Gb/s, and its interface, to the directory of a device.
func (tree *Tree) NIC(device, name, iface string) {
	dir := device + "/infiniband/" + name
	for file, line := range map[string]string{"state": "4: ACTIVE", "link_layer": "Ethernet", "rate": "400 Gb/sec (4X NDR)", "gid_attrs/ndevs/0": iface} {
		tree.Write(dir+"/ports/1/"+file, line)
	}
	tree.link("sys/class/infiniband/"+name, dir)
	dir = device + "/net/" + iface
	for file, line := range map[string]string{"carrier": "1", "speed": "400000", "mtu": "4200"} {
		tree.Write(dir+"/"+file, line)
	}
	tree.link(dir+"/device", device)
	tree.link("sys/class/net/"+iface, dir)
}

// GPUAddress returns the PCI address of GPU i in the tree of EightGPUs.
func GPUAddress(i int) string { return fmt.Sprintf("0000:%02x:00.0", i/2*0x40+i%2*0x10+6) }

// EightGPUs returns a host with two sockets, each with two host bridges. Below each host bridge is a switch with two more
// switches below it, and each of those joins GPU i and mlx5_i.
func EightGPUs(t testing.TB) *Tree {
	tree := New(t)
	tree.Node(0, "0-55,112-167", "10 21")
	tree.Node(1, "56-111,168-223", "21 10")
	for i := range 8 {
		top, leaf := i/2*0x40, i/2*0x40+i%2*0x10+4
		path := fmt.Sprintf("pci0000:%02x/0000:%02[1]x:01.0/0000:%02x:00.0/0000:%02x:%02x.0/0000:%02x:00.0", top, top+1, top+2, i%2, leaf)
		tree.Device(fmt.Sprintf("%s/0000:%02x:00.0/%s", path, leaf+1, GPUAddress(i)), "0x10de", "0x030200", i/4)
		nic := tree.Device(fmt.Sprintf("%s/0000:%02x:01.0/0000:%02x:00.0", path, leaf+1, leaf+3), "0x15b3", "0x020000", i/4)
		tree.NIC(nic, fmt.Sprintf("mlx5_%d", i), fmt.Sprintf("eth%d", i))
	}
	tree.Device("pci0000:00/0000:00:02.0/0000:30:00.0", "0x10de", "0x068000", 0) // an NVSwitch
	tree.Device("pci0000:00/0000:00:03.0/0000:31:00.0", "0x1a03", "0x030000", 0) // the BMC's display
	return tree
}

// GraceGPUAddress returns the PCI address of GPU i in the tree of Grace.
func GraceGPUAddress(i int) string { return fmt.Sprintf("00%d%d:01:00.0", i/2, 8+i%2) }

// Grace returns a host with two Grace CPUs. Each has two GPUs and two NICs, all on root ports of their own, behind an SMMU that translates.
func Grace(t testing.TB) *Tree {
	tree := New(t)
	tree.Write("sys/devices/soc0/soc_id", "jep106:036b:0241")
	tree.Node(0, "0-71", "10 40")
	tree.Node(1, "72-143", "40 10")
	attach := func(address, vendor, class string, node int) string {
		dir := tree.Device(fmt.Sprintf("pci%s:00/%[1]s:00:00.0/%s", address[:4], address), vendor, class, node)
		tree.Write(dir+"/iommu_group/type", "DMA-FQ")
		return dir
	}
	for i := range 4 {
		attach(GraceGPUAddress(i), "0x10de", "0x030200", i/2)
		nic := attach(fmt.Sprintf("00%d%d:01:00.0", i/2, i%2), "0x15b3", "0x020000", i/2)
		tree.NIC(nic, fmt.Sprintf("mlx5_%d", i), fmt.Sprintf("eth%d", i))
	}
	return tree
}
