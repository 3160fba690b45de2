package gpu

import (
	"context"
	"sync/atomic"
)

// A program such as torch keeps the GPU memory that it has freed, so the driver may have none left for serry. Memory that no peer reads
// therefore comes from the program's allocator if possible, and the program is asked to give up its cache before an allocation fails.

// Allocator is a program's stream-ordered allocator of GPU memory. Any goroutine may call it.
type Allocator interface {
	// Alloc returns n bytes that are aligned to 256 bytes, or nil. Work that is already queued on the stream may still use them.
	Alloc(d *Device, n int, stream uintptr) []byte
	// Free releases a block. Only work on the stream that was given to Alloc may still be using it.
	Free(b []byte)
}

type allocatorKey struct{}

// WithAllocator returns a context that offers an Allocator to the steps of package ep.
func WithAllocator(ctx context.Context, a Allocator) context.Context {
	return context.WithValue(ctx, allocatorKey{}, a)
}

// AllocatorOf returns the Allocator given to WithAllocator, or nil.
func AllocatorOf(ctx context.Context) Allocator {
	a, _ := ctx.Value(allocatorKey{}).(Allocator)
	return a
}

var onExhaustion atomic.Pointer[func(*Device)]

// OnExhaustion sets the function that Create calls when a GPU is full, so that the program can return its cached memory to the driver.
// release may be nil, and must not use a Pool.
func OnExhaustion(release func(*Device)) { onExhaustion.Store(&release) }
