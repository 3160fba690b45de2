package rails

import (
	"errors"
	"fmt"
	"log/slog"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/hardware"
	"github.com/serry-project/serry/internal/hardware/sysfs"
)

// gpuDirect says which rails may access the memory of a GPU. PCIe transfers between distant devices are slow, or fail.
type gpuDirect struct {
	rails func(*gpu.Device) uint64 // returns a GPU's rails as a bit mask; if nil, all rails may access every GPU
	log   *slog.Logger
}

// LimitGPUDirect restricts GPUDirect RDMA to the rails that near returns. On other rails, GPU memory is staged through host memory. It must
// be called before the Set is used.
func (s *Set) LimitGPUDirect(near func(*gpu.Device) uint64, log *slog.Logger) {
	s.direct = gpuDirect{near, log}
}

// reaches reports whether the rail may access the memory of g, which is nil for host memory.
func (r *Rail) reaches(g *gpu.Device) bool {
	return g == nil || r.set.direct.rails == nil || r.set.direct.rails(g)&r.Mask() != 0
}

// warnOfDistance warns, once per GPU, that the GPU's data is staged because this rail is too far from it.
func (r *Rail) warnOfDistance(g *gpu.Device) {
	if _, again := logged.LoadOrStore(g, true); !again {
		r.set.direct.log.Warn("an RDMA port is too far from a GPU for GPUDirect RDMA; staging through host memory (see serry topo, and SERRY_RDMA_GDR_LEVEL)",
			"gpu", g.String(), "port", Name(r.Port), "level", GDRLevel(sysfs.Host()))
	}
}

// GDRLevel returns the greatest distance between a GPU and a port that may access it directly. On Grace the default is wider, because no
// port shares a switch with a GPU, and the path through the CPU is as fast as the port.
func GDRLevel(h *hardware.Host) string {
	_, set, err := knob.RDMAGDRLevel.Lookup()
	if h.Grace && (!set || err != nil) && get(new([]error), knob.RDMAGDRC2C) {
		return "phb"
	}
	return get(new([]error), knob.RDMAGDRLevel)
}

// pin registers host memory, or memory of the GPU g, with an open rail.
func (r *Rail) pin(b []byte, g *gpu.Device, remote device.Access, writable bool) (rdma.Memory, error) {
	if g == nil {
		return r.register(r.domain, b, remote, writable)
	}
	m, err := r.registerGPU(b, g, remote, writable)
	if err != nil {
		return m, PinError{fmt.Errorf("cannot register %d bytes of %v with %s: %w", len(b), g, Name(r.Port), err)}
	}
	return m, nil
}

// registerGPU tries nvidia-peermem and DMA-BUF, in the order that WITH_NVIDIA_PEERMEM asks for.
func (r *Rail) registerGPU(b []byte, g *gpu.Device, remote device.Access, writable bool) (m rdma.Memory, err error) {
	domain, ok := r.domain.(rdma.GPUDomain)
	switch {
	case !ok:
		return m, errors.New("the adapter does not support GPU memory")
	case !g.CanReceive(b) && (writable || remote&device.RemoteWrite != 0):
		return m, errors.New("the driver cannot flush an adapter's writes to this GPU")
	}
	if err := g.SyncMemops(b); err != nil {
		return m, err
	}
	peermem, _ := knob.NvidiaPeermem.Get()
	failures := map[bool]error{}
	for _, dmabuf := range [...]bool{!peermem, peermem} {
		m, failures[dmabuf] = registerBy(domain, rdma.GPUMemory{Bytes: b, Ordinal: g.Ordinal, DMABuf: dmabuf}, g, remote, writable)
		if failures[dmabuf] == nil {
			return m, nil
		}
	}
	return m, fmt.Errorf("through nvidia-peermem: %w; through DMA-BUF: %w; run serry doctor", failures[false], failures[true])
}

func registerBy(domain rdma.GPUDomain, m rdma.GPUMemory, g *gpu.Device, remote device.Access, writable bool) (_ rdma.Memory, err error) {
	if m.DMABuf {
		if m.FD, m.Offset, err = g.DMABUF(m.Bytes); err != nil {
			return rdma.Memory{}, err
		}
		defer unix.Close(m.FD)
	}
	return domain.RegisterGPU(m, remote, writable)
}
