package rails

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/knob"
)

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
	case !g.CanFlush() && (writable || remote&device.RemoteWrite != 0):
		return m, errors.New("the driver cannot flush an adapter's writes to this GPU")
	}
	if err := g.SyncMemops(b); err != nil {
		return m, err
	}
	peermem, _ := knob.NvidiaPeermem.Get()
	failures := map[bool]error{}
	for _, dmabuf := range [...]bool{!peermem, peermem} {
		if m, failures[dmabuf] = registerBy(domain, rdma.GPUMemory{Bytes: b, Ordinal: g.Ordinal, DMABuf: dmabuf}, g, remote, writable); failures[dmabuf] == nil {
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
