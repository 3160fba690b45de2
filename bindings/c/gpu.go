//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"context"

	"github.com/serry-project/serry/internal/gpu"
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
