package doctor

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/sysfs"
	"github.com/serry-project/serry/internal/transport/rails"
)

// examinePCIe looks at the PCIe paths between the GPUs and the named RDMA devices.
func examinePCIe(h *hardware.Host, gpus []hardware.GPU, devices []string) checks.PCIe {
	p := checks.PCIe{Level: rails.GDRLevel(h), Grace: h.Grace}
	if len(gpus) == 0 || len(devices) == 0 {
		return p
	}
	var ends []hardware.PCI
	for _, g := range gpus {
		ends = append(ends, g.PCI)
		if len(h.Within(p.Level, g.PCI, devices)) == 0 {
			p.FarGPUs = append(p.FarGPUs, fmt.Sprint(g.Index))
		}
	}
	for _, name := range devices {
		if nic, _ := h.NIC(name); nic.PCI.Address != "" {
			ends = append(ends, nic.PCI)
		}
	}
	for _, end := range ends {
		p.Translated = p.Translated || sysfs.Translated(end.Address)
		for _, port := range end.Bridges[min(1, len(end.Bridges)):] { // skip the root port: its traffic goes to the CPU anyway
			redirects, known := sysfs.Redirects(port)
			p.ACSUnknown = p.ACSUnknown || !known
			if redirects && !slices.Contains(p.Redirecting, port) {
				p.Redirecting = append(p.Redirecting, port)
			}
		}
	}
	return p
}

// memory is the local side of a test: host memory, or that of a GPU.
type memory struct {
	bytes []byte
	gpu   *gpu.Device
}

// onGPU runs a test with the memory of a GPU, allocated as the collectives would allocate it.
func onGPU(ordinal int, test func(memory) (outcome, error)) (outcome, error) {
	d, err := gpu.Open(ordinal)
	if err != nil {
		return outcome{}, err
	}
	if !d.CanShare() {
		b, err := d.Alloc(2 * scratchBytes)
		if err != nil {
			return outcome{}, err
		}
		defer d.Free(b)
		return test(memory{b, d})
	}
	m, err := d.Create(2 * scratchBytes)
	if err != nil {
		return outcome{}, err
	}
	defer m.Close()
	return test(memory{m.Bytes[:2*scratchBytes], d})
}

// copy copies between this memory and the host.
func (m memory) copy(dst, src []byte) error {
	var c gpucopy.Copier
	c.Copy(m.gpu, dst, src)
	return c.Wait()
}
