package gpu

import (
	"context"
	"fmt"
	"runtime"
)

// Stream is a CUDA stream. Its methods enqueue one piece of work each, whose memory must stay valid until it has run. A Batch
// enqueues several.
type Stream struct {
	d      *Device
	handle uint64
}

// NewStream creates a stream of the highest priority that does not synchronise with the legacy default stream.
func (d *Device) NewStream() (Stream, error) {
	r, err := d.call(opNewStream, nil)
	if err != nil {
		return Stream{}, err
	}
	return Stream{d, r.v[0]}, nil
}

// Purpose names one of the streams that serry keeps in each context.
type Purpose int

// Each purpose has its own stream, so that a large transfer does not hold up a collective.
const (
	ForGroups    Purpose = iota // collectives, messages and expert parallelism
	ForTransfers                // one-sided access
	purposes
)

// SharedStream returns the stream that all users with the given purpose share. It is never closed. serry keeps its streams few, because all
// streams of a process share CUDA_DEVICE_MAX_CONNECTIONS hardware queues, and each additional one may put serry's work behind the
// program's. Work on a shared stream must not wait for a peer or for another stream.
func (d *Device) SharedStream(p Purpose) (_ Stream, err error) {
	d.shared.Lock()
	defer d.shared.Unlock()
	if d.shared.streams[p].d == nil {
		d.shared.streams[p], err = d.NewStream()
	}
	return d.shared.streams[p], err
}

// Stream wraps the handle of a caller's stream. Handle 0 is the legacy default stream.
func (d *Device) Stream(handle uintptr) Stream { return Stream{d, uint64(handle)} }

// Device returns the stream's context, or nil for the zero Stream.
func (s Stream) Device() *Device { return s.d }

// Handle returns the CUstream.
func (s Stream) Handle() uintptr { return uintptr(s.handle) }

// Close destroys a stream from NewStream. Work that is already queued still runs.
func (s Stream) Close() {
	if s.handle != 0 {
		_ = s.d.do(opCloseStream, s.handle)
	}
}

// Copy copies src to dst, which have the same length and do not overlap. Either may be host or device memory. With host memory that
// is not pinned, the driver may wait for the stream.
func (s Stream) Copy(dst, src []byte) error {
	if len(dst) != len(src) {
		return fmt.Errorf("cannot copy %d bytes into %d bytes", len(src), len(dst))
	}
	if len(src) == 0 {
		return nil
	}
	err := s.do(opCopy, s.handle, fixedAddress(dst), fixedAddress(src), uint64(len(src)))
	runtime.KeepAlive(dst)
	runtime.KeepAlive(src)
	return err
}

// CopyAndWait calls Copy and then Synchronize. It keeps Go memory from being collected while the stream uses it.
func (s Stream) CopyAndWait(ctx context.Context, dst, src []byte) error {
	err := s.Copy(dst, src)
	if err == nil {
		err = s.Synchronize(ctx)
	}
	runtime.KeepAlive(dst)
	runtime.KeepAlive(src)
	return err
}

// Wait makes later work on the stream wait for the most recent recording of e. e may belong to any context.
func (s Stream) Wait(e *Event) error { return s.d.do(opWaitEvent, s.handle, e.handle) }

// Record records e on the stream, so that e completes after the work enqueued so far. e must belong to the stream's context.
func (s Stream) Record(e *Event) error { return s.do(opRecord, s.handle, e.handle) }

func (s Stream) do(o op, args ...uint64) error {
	if s.handle == perThreadStream {
		return errPerThread
	}
	return s.d.do(o, args...)
}

// Synchronize waits for the work enqueued so far. It creates an event each time, so hot paths should use Record with an event of their own.
func (s Stream) Synchronize(ctx context.Context) error {
	e, err := s.d.NewEvent()
	if err != nil {
		return err
	}
	defer e.Close()
	if err := s.Record(e); err != nil {
		return err
	}
	return e.Wait(ctx)
}

type streamKey struct{}

// WithStream returns a context that names the stream on which the caller produces and consumes device memory.
func WithStream(ctx context.Context, handle uintptr) context.Context {
	Probe()
	return context.WithValue(ctx, streamKey{}, handle)
}

type streamOrderKey struct{}

// InStreamOrder returns a context for a caller that uses a call's output only in the order of its stream, as torch's programs do. The call
// may then return while its last work is still queued on that stream.
func InStreamOrder(ctx context.Context) context.Context {
	return context.WithValue(ctx, streamOrderKey{}, true)
}

// IsInStreamOrder reports whether ctx comes from InStreamOrder.
func IsInStreamOrder(ctx context.Context) bool { return ctx.Value(streamOrderKey{}) != nil }

// StreamOf returns the stream given to WithStream.
func StreamOf(ctx context.Context) (handle uintptr, ok bool) {
	handle, ok = ctx.Value(streamKey{}).(uintptr)
	return handle, ok
}
