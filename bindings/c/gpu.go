//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"
	"errors"
	"math"
	"time"
	"unsafe"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpucopy"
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

// onHost refuses an argument in GPU memory.
func onHost[T any](name string, p *T) error {
	if d, err := gpu.Locate(optional[byte](p, 1)); d != nil || err != nil {
		return refuse(C.SERRY_ERR_ARGUMENT, "%s must be host memory", name)
	}
	return nil
}

//export goEPSetStream
func goEPSetStream(handle C.serry_ep, stream C.uint64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	return withLayer(handle, e, func(l *layer) error {
		l.stream = gpu.WithStream(context.Background(), uintptr(stream))
		return nil
	})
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

// gpuPort is the part of a group's private interface that goGPUFetch needs.
type gpuPort interface {
	Timeout() time.Duration
	GPUFailed(err error) error
}

//export goGPUFetch
func goGPUFetch(id C.serry_group, to unsafe.Pointer, from C.bytes_in, n, stream C.uint64_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	g, err := groupOf(id)
	if err == nil && n > 0 {
		err = fetch(epport.Of(g.Group).(gpuPort), to, unsafe.Pointer(from), uint64(n), uintptr(stream))
	}
	if err != nil {
		return fail(e, err, g, 0)
	}
	return C.SERRY_OK
}

func fetch(port gpuPort, to, from unsafe.Pointer, n uint64, stream uintptr) error {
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
