package gpu

import (
	"context"
	"fmt"
	"runtime"
)

// MaxParams is the largest parameter of a kernel, in bytes.
const MaxParams = 4096

// Stream is a CUDA stream. Its methods enqueue work, and their memory must stay valid until that has run.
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

// Stream returns a stream of the caller's. Handle 0 is the legacy default stream.
func (d *Device) Stream(handle uintptr) Stream { return Stream{d, uint64(handle)} }

// Device returns the stream's context, or nil for the zero Stream.
func (s Stream) Device() *Device { return s.d }

// Handle returns the CUstream.
func (s Stream) Handle() uintptr { return uintptr(s.handle) }

// Close destroys a stream from NewStream. Work that it holds still runs.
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
	err := s.d.do(opCopy, s.handle, fixedAddress(dst), fixedAddress(src), uint64(len(src)))
	runtime.KeepAlive(dst)
	runtime.KeepAlive(src)
	return err
}

// CopyAndWait is Copy and Synchronize. It keeps Go memory from being collected while the stream uses it.
func (s Stream) CopyAndWait(ctx context.Context, dst, src []byte) error {
	err := s.Copy(dst, src)
	if err == nil {
		err = s.Synchronize(ctx)
	}
	runtime.KeepAlive(dst)
	runtime.KeepAlive(src)
	return err
}

// Zero clears device memory.
func (s Stream) Zero(b []byte) error {
	if len(b) == 0 {
		return nil
	}
	return s.d.do(opZero, s.handle, Address(b), uint64(len(b)))
}

// Launch runs a kernel whose only parameter is a struct. params holds its first bytes, and the rest is zero. params may be reused
// as soon as Launch returns.
func (s Stream) Launch(f Function, gridX, gridY, block int, params []byte) error {
	if len(params) > MaxParams || gridX>>31 != 0 || gridY>>16 != 0 {
		return fmt.Errorf("cannot launch a grid of %d by %d blocks with %d bytes of parameters", gridX, gridY, len(params))
	}
	_, err := s.d.call(opLaunch, params, s.handle, f.handle, uint64(gridX)|uint64(gridY)<<32, uint64(block))
	return err
}

// Record makes e stand for the work enqueued so far. e must be of the stream's context.
func (s Stream) Record(e *Event) error { return s.d.do(opRecord, s.handle, e.handle) }

// Wait makes later work wait for what e stands for now. e may be of any context.
func (s Stream) Wait(e *Event) error { return s.d.do(opWaitEvent, s.handle, e.handle) }

// Capturing reports whether work on the stream would go into, or break, a graph that is being captured.
func (s Stream) Capturing() (bool, error) {
	r, err := s.d.call(opCapturing, nil, s.handle)
	if r.code == codeCaptureImplicit {
		return true, nil
	}
	return err == nil && r.v[0] != 0, err
}

// Synchronize waits for the work enqueued so far. It creates an event, so hot paths keep one of their own.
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

// Event marks a point in a stream. It is done until it is first recorded.
type Event struct {
	d      *Device
	handle uint64
}

// NewEvent creates an event without timing.
func (d *Device) NewEvent() (*Event, error) {
	r, err := d.call(opNewEvent, nil)
	if err != nil {
		return nil, err
	}
	return &Event{d, r.v[0]}, nil
}

// Close destroys the event, which may be nil. Streams that wait for it still do.
func (e *Event) Close() {
	if e != nil && e.handle != 0 {
		_ = e.d.do(opCloseEvent, e.handle)
		e.handle = 0
	}
}

// Done reports whether the recorded work has run.
func (e *Event) Done() (bool, error) {
	r, err := e.d.call(opQuery, nil, e.handle)
	return err == nil && r.code == 0, err
}

// Wait polls until the recorded work has run or ctx ends. A blocking call of the driver could not be cancelled.
func (e *Event) Wait(ctx context.Context) error {
	for wait := (Backoff{}); ; wait.Pause() {
		if done, err := e.Done(); done || err != nil {
			return err
		}
		if ctx.Err() != nil {
			return fmt.Errorf("waiting for %v: %w", e.d, context.Cause(ctx))
		}
	}
}

type streamKey struct{}

// WithStream returns a context that names the stream on which the caller produces and consumes device memory.
func WithStream(ctx context.Context, handle uintptr) context.Context {
	Probe()
	return context.WithValue(ctx, streamKey{}, handle)
}

// StreamOf returns the stream given to WithStream.
func StreamOf(ctx context.Context) (handle uintptr, ok bool) {
	handle, ok = ctx.Value(streamKey{}).(uintptr)
	return handle, ok
}
