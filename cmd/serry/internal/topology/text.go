package topology

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/hardware"
)

// withoutRDMA is shown instead of the chosen NICs on a host that has no usable RDMA device.
const withoutRDMA = "Data moves through shared memory within this host, and over TCP between hosts."

// WriteText writes the matrix, the devices and the choices as tables.
func (r *Report) WriteText(out io.Writer) error {
	var b strings.Builder
	t := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	line := func(cells ...string) { fmt.Fprintln(t, strings.Join(cells, "\t")) }
	if len(r.Matrix.Columns) > 0 {
		line(slices.Concat([]string{""}, r.Matrix.Columns, []string{"NUMA"})...)
		for _, row := range r.Matrix.Rows {
			paths := slices.Clone(row.Paths)
			for i, column := range r.Matrix.Columns {
				if r.chosen(row.Location, column) {
					paths[i] += "*"
				}
			}
			line(slices.Concat([]string{row.Name}, paths, []string{nodeText(row.Node)})...)
		}
		line()
		for _, entry := range append(r.Matrix.legend(), [2]string{"*", "chosen for the memory of this row"}) {
			line("", entry[0], entry[1])
		}
		line()
	}
	line("name", "NUMA", "PCI address", "description")
	for _, n := range r.Nodes {
		line(hardware.CPULocation(n.ID), nodeText(n.ID), "-", describeNode(n))
	}
	for _, d := range r.devices() {
		line(d.name, nodeText(d.pci.Node), cmp.Or(d.pci.Address, "-"), d.description)
	}
	line()
	if len(r.Usable) == 0 {
		line(withoutRDMA)
	} else {
		line("memory", "chosen", "reason")
		for _, c := range r.Choices {
			line(c.Location, strings.Join(c.Preferred, " "), c.Reason)
		}
	}
	for _, note := range r.Notes {
		line("note: " + note)
	}
	_ = t.Flush() // a strings.Builder does not fail
	_, err := io.WriteString(out, b.String())
	return err
}

func nodeText(node int) string {
	if node == hardware.Unknown {
		return "?"
	}
	return strconv.Itoa(node)
}

func describeNode(n hardware.Node) string {
	text := "CPUs " + cmp.Or(n.CPUs, "none")
	if n.MemoryBytes > 0 {
		text += ", " + bytesize.Text(n.MemoryBytes)
	}
	return text
}

// device is a GPU, an RDMA device or a network interface.
type device struct {
	kind, name, description string
	pci                     hardware.PCI
}

// devices lists the GPUs, the RDMA devices, and the interfaces that belong to no RDMA device.
func (r *Report) devices() (all []device) {
	for _, g := range r.GPUs {
		location := "hidden by CUDA_VISIBLE_DEVICES"
		if g.CUDA != hardware.Unknown {
			location = hardware.CUDALocation(g.CUDA)
		}
		all = append(all, device{"GPU", gpuName(g), cmp.Or(g.Name, "NVIDIA GPU") + ", " + location, g.PCI})
	}
	listed := map[string]bool{}
	for _, n := range r.NICs {
		var ports []string
		for _, p := range n.Ports {
			listed[p.Interface] = true
			text := strings.TrimSpace(strings.Replace(p.LinkLayer, "Ethernet", "RoCE", 1) + " " + p.Interface)
			if p.Active() {
				ports = append(ports, fmt.Sprintf("%s, %g Gb/s", text, p.Gbps))
			} else {
				ports = append(ports, text+", "+p.State)
			}
		}
		if !slices.Contains(r.Usable, n.Name) {
			ports = append(ports, "not used")
		}
		all = append(all, device{"NIC", n.Name, strings.Join(ports, "; "), n.PCI})
	}
	for _, i := range r.Interfaces {
		text := fmt.Sprintf("TCP, MTU %d", i.MTU)
		if !i.Up {
			text += ", down"
		} else if i.Gbps > 0 {
			text += fmt.Sprintf(", %g Gb/s", i.Gbps)
		}
		if !listed[i.Name] {
			all = append(all, device{"interface", i.Name, text, i.PCI})
		}
	}
	return all
}
