//go:build linux && cgo

package rdma

// #include "verbs.h"
import "C"

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"syscall"

	"github.com/serry-project/serry/device"
)

// addresses is shared by all domains, because an adapter draws the keys of all its domains from one pool.
var addresses addressSpace

// verbsDomain is a protection domain on a device context of its own.
type verbsDomain struct {
	*verbsAdapter
	dev    *verbsDevice
	pd     *C.struct_ibv_pd
	limits Limits

	mu     sync.Mutex
	memory map[uint64]verbsMemory // by Memory.Addr
	queues []*completions
	lost   bool
}

// verbsMemory is one registration of a verbsDomain.
type verbsMemory struct {
	mr    *C.struct_ibv_mr
	cover *C.struct_ibv_mr // see registerInHugePages
	bytes []byte           // keeps Go memory from being collected
}

func (a *verbsAdapter) Open() (Domain, error) {
	d := &verbsDomain{verbsAdapter: a, memory: map[uint64]verbsMemory{}}
	err := errors.New("the device has been removed")
	eachDevice(func(name string, dev *C.struct_ibv_device) {
		if name == a.port.Device {
			d.dev, err = openDevice(dev)
		}
	})
	if err != nil {
		return nil, err
	}
	d.pd, err = C.verbs_alloc_pd(d.dev.context)
	if d.pd == nil {
		d.dev.close()
		return nil, fmt.Errorf("cannot allocate a protection domain: %w", errnoOf(err))
	}
	d.limits = Limits{MemoryBytes: memoryLimit(int(min(uint64(d.dev.attr.max_mr_size), math.MaxInt)), a.cfg), Requests: maxRequests, InlineBytes: d.inlineBytes()}
	live.domains.Add(1)
	return d, nil
}

// inlineBytes finds out by trial how much the device can send inline, since no device attribute reports that.
func (d *verbsDomain) inlineBytes() int {
	cq := C.verbs_create_cq(d.dev.context, 1, 0)
	if cq == nil {
		return 0
	}
	defer C.verbs_destroy(cq)
	for _, n := range []int{64, 32} {
		if q := C.verbs_create_qp(cq, d.pd, 1, 1, C.int(n)); q != nil {
			C.verbs_destroy(q)
			return n
		}
	}
	return 0
}

func (d *verbsDomain) Lost() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lost = d.lost || d.pd != nil && bool(C.verbs_lost(d.dev.context))
	return d.lost
}

func (d *verbsDomain) Limits() Limits { return d.limits }

func (d *verbsDomain) Register(b []byte, remote device.Access, writable bool) (Memory, error) {
	return d.register(b, nil, remote, writable)
}

func (d *verbsDomain) RegisterGPU(m GPUMemory, remote device.Access, writable bool) (Memory, error) {
	return d.register(m.Bytes, &m, remote, writable)
}

// gpuPage is the unit in which nvidia-peermem pins memory.
const gpuPage = 64 << 10

// register registers b, which is host memory if gpu is nil.
func (d *verbsDomain) register(b []byte, gpu *GPUMemory, remote device.Access, writable bool) (Memory, error) {
	if len(b) == 0 || len(b) > d.limits.MemoryBytes {
		return Memory{}, fmt.Errorf("cannot register %d bytes: want 1 to %d", len(b), d.limits.MemoryBytes)
	}
	var access C.uint
	if writable {
		access |= C.IBV_ACCESS_LOCAL_WRITE
	}
	if remote&device.RemoteRead != 0 {
		access |= C.IBV_ACCESS_REMOTE_READ
	}
	if remote&device.RemoteWrite != 0 {
		access |= C.IBV_ACCESS_REMOTE_WRITE | C.IBV_ACCESS_LOCAL_WRITE
	}
	start := virtualAddress(b)
	extent := uint64(len(b))
	if gpu != nil {
		extent = max(extent, gpuPage) // so that the reserved and the virtual address have the same offset in a GPU page
	}
	addr, ok := addresses.reserve(start, extent)
	if !ok {
		return Memory{}, errors.New("this process has registered 8 EiB in all, and has no addresses left; restart it")
	}
	register := func(access C.uint) (*C.struct_ibv_mr, error) {
		if gpu != nil && gpu.DMABuf {
			mr, err := C.verbs_register_dmabuf(d.pd, C.int(gpu.FD), C.uint64_t(gpu.Offset), C.size_t(len(b)), C.uint64_t(addr), C.int(access))
			return mr, err
		}
		mr, err := C.verbs_register(d.pd, C.uintptr_t(start), C.size_t(len(b)), C.uint64_t(addr), access)
		return mr, err
	}
	mr, cover, err := registerInHugePages(start, uint64(len(b)), func() (mr *C.struct_ibv_mr, err error) {
		if !d.cfg.StrictOrder {
			mr, err = register(access | C.IBV_ACCESS_RELAXED_ORDERING)
		}
		if mr == nil && (d.cfg.StrictOrder || err == syscall.EINVAL || err == syscall.EOPNOTSUPP) {
			mr, err = register(access)
		}
		return mr, err
	}, func(start, length uint64) *C.struct_ibv_mr {
		if gpu != nil {
			return nil
		}
		return C.verbs_register(d.pd, C.uintptr_t(start), C.size_t(length), C.uint64_t(start), 0)
	}, func(cover *C.struct_ibv_mr) { C.verbs_deregister(cover) })
	if mr == nil && gpu != nil {
		return Memory{}, errnoOf(err)
	}
	if mr == nil {
		return Memory{}, fmt.Errorf("cannot register %d bytes: %w", len(b), explainPinning(errnoOf(err)))
	}
	countMemory(+1, b)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.memory[addr] = verbsMemory{mr, cover, b}
	return Memory{Addr: addr, LocalKey: uint64(mr.lkey), RemoteKey: uint64(mr.rkey)}, nil
}

func (d *verbsDomain) Deregister(m Memory) {
	d.mu.Lock()
	held, ok := d.memory[m.Addr]
	delete(d.memory, m.Addr)
	d.mu.Unlock()
	if ok && C.verbs_deregister(held.mr) == 0 {
		countMemory(-1, held.bytes)
	}
	if held.cover != nil {
		C.verbs_deregister(held.cover)
	}
}

func (d *verbsDomain) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pd == nil {
		return
	}
	for _, s := range d.queues {
		s.close()
	}
	if C.verbs_dealloc_pd(d.pd) == 0 {
		live.domains.Add(-1)
	}
	d.pd = nil
	d.dev.close()
}
