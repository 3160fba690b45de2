package gpu

import (
	"errors"
	"fmt"
	"time"
)

// MaxParams is the largest parameter of a kernel, in bytes.
const MaxParams = 4096

// perThreadStream is CU_STREAM_PER_THREAD. serry refuses it, because it names a different stream once a goroutine has moved to another
// thread.
const perThreadStream = 2

// command is one queued operation of a Batch. Its layout must match gpu_command in driver.h.
type command struct {
	op         uint64
	a, b, c, d uint64
	at, size   uint64 // the position of the command's data in Batch.data
}

// Batch collects copies, kernel launches and events, so that Submit or Await can queue them all in one cgo call, which enters the context
// only once. The memory that they use must stay valid and reachable until they have run. A Batch is not safe for concurrent use, and
// allocates nothing in a steady state.
type Batch struct {
	stream   Stream
	commands []command
	data     []byte
}

// NewBatch returns an empty Batch for the stream.
func (s Stream) NewBatch() *Batch { return &Batch{stream: s} }

// Stream returns the stream to which work is added.
func (b *Batch) Stream() Stream { return b.stream }

// Use directs the work that is added from now on to s, which must belong to the same context.
func (b *Batch) Use(s Stream) { b.stream = s }

func (b *Batch) add(o op, x, y, z uint64, data []byte) {
	b.commands = append(b.commands, command{uint64(o), b.stream.handle, x, y, z, uint64(len(b.data)), uint64(len(data))})
	b.data = append(b.data, data...)
}

// Copy adds a copy of len(src) bytes. The rules of Stream.Copy apply.
func (b *Batch) Copy(dst, src []byte) {
	if len(src) > 0 {
		b.add(opCopy, fixedAddress(dst[:len(src)]), fixedAddress(src), uint64(len(src)), nil)
	}
}

// Zero adds a command that fills device memory with zeros.
func (b *Batch) Zero(memory []byte) {
	if len(memory) > 0 {
		b.add(opZero, Address(memory), uint64(len(memory)), 0, nil)
	}
}

// Launch adds a launch of a kernel whose only parameter is a struct. params holds the first bytes of the struct, and the rest is zero.
// Launch copies params.
func (b *Batch) Launch(f Function, gridX, gridY, block int, params []byte) error {
	if len(params) > MaxParams || gridX>>31 != 0 || gridY>>16 != 0 {
		return fmt.Errorf("cannot launch a grid of %d by %d blocks with %d bytes of parameters", gridX, gridY, len(params))
	}
	b.add(opLaunch, f.handle, uint64(gridX)|uint64(gridY)<<32, uint64(block), params)
	return nil
}

// Record adds a command that records e on the stream, so that e completes after the work added so far. e must belong to the stream's
// context.
func (b *Batch) Record(e *Event) { b.add(opRecord, e.handle, 0, 0, nil) }

// Mark is like Record, for a stream that a caller has supplied. If serry cannot use that stream, the batch stops at this command and fails
// with a *StreamError.
func (b *Batch) Mark(e *Event) { b.add(opMark, e.handle, 0, 0, nil) }

// RefuseCapture is a Mark that records no event. It suffices for a stream that is known to belong to the context.
func (b *Batch) RefuseCapture() { b.add(opMark, 0, 0, 0, nil) }

// Discard empties the batch.
func (b *Batch) Discard() { b.commands, b.data = b.commands[:0], b.data[:0] }

// Submit queues the work and empties the batch. It stops at the first call that fails, and what came before that still runs.
func (b *Batch) Submit() error {
	if len(b.commands) == 0 {
		return nil
	}
	_, err := b.submit(poll{})
	return err
}

// Await does Submit and then e.Poll, but enters the context only once.
func (b *Batch) Await(e *Event, since time.Time, limit time.Duration) (done bool, err error) {
	return b.submit(poll{e.handle, time.Since(since), limit})
}

func (b *Batch) submit(p poll) (bool, error) {
	defer b.Discard()
	return b.stream.d.submit(b.commands, b.data, p)
}

// poll describes a wait for an event, which follows the commands of a batch in the same cgo call.
type poll struct {
	event         uint64 // the event's handle, or 0 for no wait
	waited, limit time.Duration
}

// submit queues the commands, waits as p describes, and reports whether p's event has completed.
func (d *Device) submit(commands []command, data []byte, p poll) (bool, error) {
	for i := range commands {
		if commands[i].op == uint64(opMark) && commands[i].a == perThreadStream {
			return false, &StreamError{errPerThread}
		}
	}
	context, err := d.enter()
	if err != nil {
		return false, err
	}
	r := invokeBatch(context, commands, data, p)
	if r.code == 0 || r.code == codeNotReady {
		return r.code == 0, nil
	}
	err = d.failed(r)
	if ran := r.v[0]; ran < uint64(len(commands)) && commands[ran].op == uint64(opMark) && !errors.Is(err, ErrSticky) {
		if errors.Is(err, ErrCapture) {
			return false, &StreamError{ErrCapture}
		}
		return false, &StreamError{fmt.Errorf("cannot use stream %#x with memory on %v; is it a stream of another GPU? %w", commands[ran].a, d, err)}
	}
	return false, err
}

var errPerThread = errors.New("the per-thread default stream (cudaStreamPerThread) cannot be used, because serry makes its calls " +
	"on several threads: pass a stream from cudaStreamCreate, or the legacy default stream")

// StreamError reports that serry cannot use a caller's stream. Nothing was queued on that stream. The error wraps ErrCapture if the stream
// is capturing a graph.
type StreamError struct{ err error }

func (e *StreamError) Error() string { return e.err.Error() }
func (e *StreamError) Unwrap() error { return e.err }
