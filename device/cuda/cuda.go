// Package cuda lets Go programs give GPU memory to serry. It loads the CUDA driver at run time, which needs Linux and cgo. It has been
// tested on a simulated driver only, and has not run on a GPU.
//
// Device memory is a []byte over the device address. It can be sliced and passed wherever serry takes a buffer, but reading or
// writing an element crashes. A program with a CUDA binding of its own needs only Open, Bytes and WithStream.
package cuda

import (
	"context"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

var (
	// ErrNoDriver means that this process cannot use a GPU: the driver is missing, too old or turned off, or it shows no GPU.
	ErrNoDriver = gpu.ErrNoDriver
	// ErrOutOfMemory means that an allocation of device memory or of pinned host memory failed.
	ErrOutOfMemory = gpu.ErrOutOfMemory
	// ErrCapture means that an operation was refused because its stream is capturing a graph. Nothing was issued.
	ErrCapture = gpu.ErrCapture
	// ErrSticky means that a context has had an error after which all its calls fail. The process must be restarted.
	ErrSticky = gpu.ErrSticky
)

// Available loads and initialises the driver. It returns the number of visible GPUs, or an error that wraps ErrNoDriver.
func Available() (int, error) {
	if err := gpu.Load(); err != nil {
		return 0, err
	}
	return len(gpu.Devices()), nil
}

// Bytes returns the n bytes at a device address, such as a CUdeviceptr or the result of cudaMalloc.
func Bytes(address uint64, n int) []byte {
	gpu.Probe()
	return gpu.Bytes(address, n)
}

// Address returns the device address of b, to pass to one of the program's own kernels.
func Address(b []byte) uint64 { return gpu.Address(b) }

// WithStream returns a context for operations whose inputs are produced on a CUstream or cudaStream_t. Each operation starts after the work
// that is already on that stream when it is issued. Without WithStream, operations use the legacy default stream. Since goroutines move
// between threads, handle must not be the per-thread default stream.
func WithStream(ctx context.Context, handle uintptr) context.Context {
	return gpu.WithStream(ctx, handle)
}

// Device is the primary context of a GPU, which the CUDA runtime uses too. It is safe for concurrent use.
type Device struct{ d *gpu.Device }

// Open returns a GPU by its ordinal among those that CUDA_VISIBLE_DEVICES shows. The first call for a GPU loads serry's kernels, which
// waits for all work on it. Without Open, the first collective or message on that GPU loads them.
func Open(ordinal int) (*Device, error) {
	d, err := gpu.Open(ordinal)
	if err != nil {
		return nil, err
	}
	_ = kernels.Load(d) // copies need no kernels, and a call that does reports the error
	return &Device{d}, nil
}

func (d *Device) String() string { return d.d.String() }

// Alloc allocates n bytes of uninitialised device memory.
func (d *Device) Alloc(n int) ([]byte, error) { return d.d.Alloc(n) }

// Free frees memory from Alloc. It may wait for all work on the GPU.
func (d *Device) Free(b []byte) { d.d.Free(b) }

// Copy copies between host and device memory on the stream of ctx, and waits for the copy. If ctx ends first, the copy may still run.
func (d *Device) Copy(ctx context.Context, dst, src []byte) error {
	return d.stream(ctx).CopyAndWait(ctx, dst, src)
}

// Synchronize waits for the work on the stream of ctx.
func (d *Device) Synchronize(ctx context.Context) error { return d.stream(ctx).Synchronize(ctx) }

func (d *Device) stream(ctx context.Context) gpu.Stream {
	handle, _ := gpu.StreamOf(ctx)
	return d.d.Stream(handle)
}

// Stream is a stream that does not synchronise with the legacy default stream.
type Stream struct{ s gpu.Stream }

// NewStream creates a stream.
func (d *Device) NewStream() (*Stream, error) {
	s, err := d.d.NewStream()
	if err != nil {
		return nil, err
	}
	return &Stream{s}, nil
}

// Handle returns the CUstream, for WithStream.
func (s *Stream) Handle() uintptr { return s.s.Handle() }

// Copy enqueues a copy between buffers of equal length. Both must stay valid and unchanged until it has run, so keep Go memory reachable
// until then, as with runtime.KeepAlive.
func (s *Stream) Copy(dst, src []byte) error { return s.s.Copy(dst, src) }

// Synchronize waits for the work enqueued so far.
func (s *Stream) Synchronize(ctx context.Context) error { return s.s.Synchronize(ctx) }

// Close destroys the stream. Work that is already enqueued still runs.
func (s *Stream) Close() { s.s.Close() }
