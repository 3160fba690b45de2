//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"errors"
	"math"
	"unsafe"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/pg"
)

// prepareMemory checks a serry_memory_kind, and loads the CUDA driver if the call may need it.
func prepareMemory(kind, stream C.uint64_t) error {
	switch {
	case kind > C.SERRY_GPU_MEMORY:
		return refuse(C.SERRY_ERR_ARGUMENT, "memory is %d: see serry_memory_kind in serry_gpu.h", kind)
	case kind == C.SERRY_GPU_MEMORY || kind == C.SERRY_ANY_MEMORY && stream != 0:
		return gpu.Load()
	}
	return nil
}

// onHost returns an error if the argument p points to GPU memory.
func onHost[T any](name string, p *T) error {
	if d, err := gpu.Locate(optional[byte](p, 1)); d != nil || err != nil {
		return refuse(C.SERRY_ERR_ARGUMENT, "%s must be host memory", name)
	}
	return nil
}

//export goEPSetStream
func goEPSetStream(handle C.serry_ep, stream C.uint64_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		l.gpu.stream = uintptr(stream)
		l.gpu.update()
		return nil
	})
}

// layerGPU holds what the program has set for the GPU steps of a family of layers. family.mu guards it.
type layerGPU struct {
	stream       uintptr
	allocator    gpu.Allocator   // nil if the program has set none
	values       context.Context // carries stream and allocator; nil until one of them is set
	ordered      context.Context // values with gpu.InStreamOrder
	reservations []func()        // each function releases one reservation of GPU memory
}

func (g *layerGPU) update() {
	g.values = gpu.WithAllocator(gpu.WithStream(context.Background(), g.stream), g.allocator)
	g.ordered = gpu.InStreamOrder(g.values)
}

func (g *layerGPU) endReservations() {
	for _, release := range g.reservations {
		release()
	}
	g.reservations = nil
}

// programAllocator implements gpu.Allocator with the program's callbacks.
type programAllocator struct{ functions C.serry_gpu_allocator }

func (a *programAllocator) Alloc(d *gpu.Device, n int, stream uintptr) []byte {
	address := C.allocator_alloc(a.functions, C.int32_t(d.Ordinal), C.uint64_t(n), C.uint64_t(stream))
	if address == 0 {
		return nil
	}
	return gpu.Bytes(uint64(address), n)
}

func (a *programAllocator) Free(b []byte) { C.allocator_free(a.functions, C.uint64_t(gpu.Address(b))) }

//export goEPSetAllocator
func goEPSetAllocator(handle C.serry_ep, allocator C.gpu_allocator_in, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		functions, err := read(allocator)
		if err != nil {
			return err
		}
		if functions.alloc == nil || functions.free == nil {
			return refuse(C.SERRY_ERR_ARGUMENT, "serry_ep_set_allocator: the allocator or one of its functions is NULL")
		}
		l.gpu.allocator = &programAllocator{functions}
		l.gpu.update()
		return nil
	})
}

//export goEPReserveGPU
func goEPReserveGPU(handle C.serry_ep, ordinal C.int32_t, n C.uint64_t, e *C.serry_error) C.int {
	return withLayer(handle, e, func(l *layer) error {
		d, err := prepareGPU(ordinal)
		if err != nil || n == 0 {
			return err
		}
		release, err := executor.Process.Reserve(d, int(min(n, 1<<46)))
		if err == nil {
			l.gpu.reservations = append(l.gpu.reservations, release)
		}
		return err
	})
}

// prepareGPU returns the primary context of a GPU, with the kernels loaded.
func prepareGPU(ordinal C.int32_t) (*gpu.Device, error) {
	d, err := gpu.Open(int(ordinal))
	if err != nil {
		return nil, err
	}
	return d, kernels.Load(d)
}

//export goGPUPrepare
func goGPUPrepare(ordinal C.int32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	if _, err := prepareGPU(ordinal); err != nil {
		return fail(e, err, nil, 0)
	}
	return C.SERRY_OK
}

//export goGPUNewStream
func goGPUNewStream(ordinal C.int32_t, stream *C.uint64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	d, err := gpu.Open(int(ordinal))
	if err = first(given("serry_gpu_new_stream", "stream", stream), err); err != nil {
		return fail(e, err, nil, 0)
	}
	s, err := d.NewStream()
	if err != nil {
		return fail(e, err, nil, 0)
	}
	*stream = C.uint64_t(s.Handle())
	return C.SERRY_OK
}

//export goGPUOnExhaustion
func goGPUOnExhaustion(release C.release_call) {
	if release == nil {
		gpu.OnExhaustion(nil)
		return
	}
	gpu.OnExhaustion(func(d *gpu.Device) { C.call_release(release, C.int32_t(d.Ordinal)) })
}

//export goGPUCheck
func goGPUCheck(ordinal C.int32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	d, err := gpu.Open(int(ordinal))
	if err == nil {
		err = d.Check()
	}
	if errors.Is(err, gpu.ErrSticky) {
		err = refuse(C.SERRY_ERR_CLOSED, "its GPU has failed: %v", err)
	}
	if err != nil {
		return fail(e, err, nil, 0)
	}
	return C.SERRY_OK
}

//export goGPUFetch
func goGPUFetch(id C.serry_group, to unsafe.Pointer, from C.bytes_in, n, stream C.uint64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err == nil && n > 0 {
		err = fetch(g.Group, to, unsafe.Pointer(from), uint64(n), uintptr(stream))
	}
	if err != nil {
		return fail(e, err, g, 0)
	}
	return C.SERRY_OK
}

func fetch(g *pg.Group, to, from unsafe.Pointer, n uint64, stream uintptr) error {
	port := g.Internal(portKey)
	if to == nil || from == nil || n > math.MaxInt64/2 {
		return refuse(C.SERRY_ERR_ARGUMENT, "serry_gpu_fetch: a pointer is NULL, or %d bytes are too many", n)
	}
	if err := gpu.Load(); err != nil {
		return err
	}
	source := unsafe.Slice((*byte)(from), n)
	d, err := gpu.Locate(source)
	if d == nil && !errors.Is(err, gpu.ErrSticky) {
		return refuse(C.SERRY_ERR_ARGUMENT, "serry_gpu_fetch: the %d bytes at %p are not GPU memory", n, from)
	}
	if err == nil {
		err = gpucopy.Fetch(d, unsafe.Slice((*byte)(to), n), source, stream, executor.Limit(port.Timeout()))
	}
	if errors.Is(err, gpu.ErrSticky) || errors.Is(err, context.DeadlineExceeded) {
		return port.GPUFailed(err)
	}
	return err
}
