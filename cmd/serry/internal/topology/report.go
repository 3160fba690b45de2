// Package topology gathers what `serry topo` shows, and draws it as text and as SVG.
package topology

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/serry-project/serry/device/nvlink"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/transport/rails"
)

// Report is the hardware of a host and the NICs that serry chooses on it. Its JSON is what `serry topo --json` prints.
type Report struct {
	*hardware.Host
	Usable  []string          `json:"usable_devices"`
	Matrix  Matrix            `json:"matrix"`
	Choices []hardware.Choice `json:"choices"`
	Notes   []string          `json:"notes"`
}

// Gather examines this host. devices, if not empty, selects RDMA devices in place of the environment.
func Gather(devices string) (*Report, error) {
	cfg, err := rails.Config(devices)
	r := &Report{Host: sysfs.Host(), Usable: []string{}, Notes: []string{}}
	if err != nil {
		r.Notes = append(r.Notes, "ignoring "+err.Error())
	}
	survey := rdma.Discover(cfg)
	for _, a := range survey.Adapters {
		r.Usable = append(r.Usable, a.Port().Device)
	}
	r.Usable = slices.Compact(r.Usable)
	for _, err := range append(survey.Problems, survey.Absent) {
		if err != nil {
			r.Notes = append(r.Notes, err.Error())
		}
	}
	if r.GPUs, err = nvlink.GPUs(); err != nil {
		r.useGPUsOfSysfs(err.Error())
	}
	visible, _ := knob.CUDAVisibleDevices.Get()
	r.NumberGPUs(visible)
	return r, r.rank()
}

// GatherCopy examines a copy of another host's /sys, and takes every device with an active port to be usable.
func GatherCopy(dir string) (*Report, error) {
	if _, err := os.Stat(filepath.Join(dir, "sys/devices")); err != nil {
		return nil, fmt.Errorf("want a directory that holds a copy of /sys: %w", err)
	}
	defer sysfs.UseRoot(dir)()
	r := &Report{Host: sysfs.Host(), Usable: []string{}, Notes: []string{}}
	for _, nic := range r.NICs {
		if !nic.Down() {
			r.Usable = append(r.Usable, nic.Name)
		}
	}
	r.useGPUsOfSysfs("this is a copy of sysfs")
	return r, r.rank()
}

func (r *Report) useGPUsOfSysfs(why string) {
	r.GPUs = sysfs.GPUs()
	if len(r.GPUs) > 0 {
		r.Notes = append(r.Notes, "NVLinks are not shown, and GPUs are numbered by PCI address: "+why)
	}
}

func (r *Report) rank() error {
	override, missing, err := sysfs.Override(slices.Compact(slices.Sorted(slices.Values(append(r.NICNames(), r.Usable...)))))
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf("the topology file names %q, which this host does not have", strings.Join(missing, ", ")))
	}
	if _, err := sysfs.PCITree(); err != nil && !slices.Contains(r.Notes, "ignoring "+err.Error()) {
		r.Notes = append(r.Notes, "ignoring "+err.Error())
	}
	r.Interfaces, r.Choices, r.Matrix = sysfs.Interfaces(), r.Rank(r.Usable, override), matrixOf(r.Host)
	return nil
}

// Matrix has a column for each GPU and NIC, and a row for each of those and for each NUMA node.
type Matrix struct {
	Columns []string `json:"columns"`
	Rows    []Row    `json:"rows"`
}

// Row has the paths from a device or a NUMA node.
type Row struct {
	Name     string   `json:"name"`
	Location string   `json:"location,omitempty"` // the memory location, such as cuda:0 or cpu:0
	Node     int      `json:"numa_node"`
	Paths    []string `json:"paths"` // for each column: "X" for itself, "NV" with the number of NVLinks, or a hardware.Distance
}

func gpuName(g hardware.GPU) string { return fmt.Sprintf("GPU%d", g.Index) }

func matrixOf(h *hardware.Host) Matrix {
	m := Matrix{Columns: []string{}}
	var positions []hardware.PCI
	for _, g := range h.GPUs {
		m.Columns, positions = append(m.Columns, gpuName(g)), append(positions, g.PCI)
	}
	for _, n := range h.NICs {
		m.Columns, positions = append(m.Columns, n.Name), append(positions, n.PCI)
	}
	for i, from := range positions {
		row := Row{Name: m.Columns[i], Node: from.Node}
		if i < len(h.GPUs) && h.GPUs[i].CUDA != hardware.Unknown {
			row.Location = hardware.CUDALocation(h.GPUs[i].CUDA)
		}
		for j, to := range positions {
			path := hardware.Between(from, to).String()
			if i == j {
				path = "X"
			} else if max(i, j) < len(h.GPUs) && h.GPUs[i].LinksTo(h.GPUs[j]) > 0 {
				path = fmt.Sprintf("NV%d", h.GPUs[i].LinksTo(h.GPUs[j]))
			}
			row.Paths = append(row.Paths, path)
		}
		m.Rows = append(m.Rows, row)
	}
	for _, n := range h.Nodes {
		row := Row{Name: hardware.CPULocation(n.ID), Location: hardware.CPULocation(n.ID), Node: n.ID, Paths: []string{}}
		for _, to := range positions {
			row.Paths = append(row.Paths, hardware.FromNode(n.ID, to).String())
		}
		m.Rows = append(m.Rows, row)
	}
	return m
}

// chosen reports whether serry prefers a device for a memory location.
func (r *Report) chosen(location, device string) bool {
	return slices.ContainsFunc(r.Choices, func(c hardware.Choice) bool { return c.Location == location && slices.Contains(c.Preferred, device) })
}

// legend returns the meanings of the paths that occur in the matrix.
func (m Matrix) legend() (entries [][2]string) {
	all := [][2]string{{"NV#", "that many NVLinks"}}
	for d := hardware.PIX; d <= hardware.SYS; d++ {
		all = append(all, [2]string{d.String(), d.Meaning()})
	}
	return slices.DeleteFunc(all, func(e [2]string) bool {
		return !slices.ContainsFunc(m.Rows, func(r Row) bool {
			return slices.ContainsFunc(r.Paths, func(path string) bool { return kind(path) == e[0] })
		})
	})
}

// kind returns the legend's name for a path, which is "NV#" for any number of NVLinks.
func kind(path string) string {
	if strings.HasPrefix(path, "NV") {
		return "NV#"
	}
	return path
}
