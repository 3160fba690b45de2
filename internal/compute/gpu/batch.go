package gpu

import (
	"errors"
	"fmt"
	"time"
)

// MaxParams is the largest parameter of a kernel, in bytes.
const MaxParams = 4096

// perThreadStream is CU_STREAM_PER_THREAD. It would name another stream once a goroutine has moved to another thread.
const perThreadStream = 2

// command is an op of a Batch. It is gpu_command in driver.h.
type command struct {
	op         uint64
	a, b, c, d uint64
	at, size   uint64 // of its data in Batch.data
}

// Batch collects the copies, kernels and events of a phase. Submit or Await queues them in one cgo call, with the context entered
// once. Their memory must stay valid and reachable until they have run. A Batch is for one goroutine at a time, and allocates
// nothing in a steady state.
type Batch struct {
	stream   Stream
	commands []command
	data     []byte
}

// NewBatch returns an empty Batch for the stream.
func (s Stream) NewBatch() *Batch { return &Batch{stream: s} }

// Stream returns the stream to which work is added.
func (b *Batch) Stream() Stream { return b.stream }

// Use adds later work to another stream of the same context.
func (b *Batch) Use(s Stream) { b.stream = s }

func (b *Batch) add(o op, x, y, z uint64, data []byte) {
	b.commands = append(b.commands, command{uint64(o), b.stream.handle, x, y, z, uint64(len(b.data)), uint64(len(data))})
	b.data = append(b.data, data...)
}

// Copy adds a copy of len(src) bytes, as Stream.Copy makes it.
func (b *Batch) Copy(dst, src []byte) {
	if len(src) > 0 {
		b.add(opCopy, fixedAddress(dst[:len(src)]), fixedAddress(src), uint64(len(src)), nil)
	}
}

// Zero adds the clearing of device memory.
func (b *Batch) Zero(memory []byte) {
	if len(memory) > 0 {
		b.add(opZero, Address(memory), uint64(len(memory)), 0, nil)
	}
}

// Launch adds a kernel whose only parameter is a struct. params holds its first bytes, and the rest is zero. params is copied.
func (b *Batch) Launch(f Function, gridX, gridY, block int, params []byte) error {
	if len(params) > MaxParams || gridX>>31 != 0 || gridY>>16 != 0 {
		return fmt.Errorf("cannot launch a grid of %d by %d blocks with %d bytes of parameters", gridX, gridY, len(params))
	}
	b.add(opLaunch, f.handle, uint64(gridX)|uint64(gridY)<<32, uint64(block), params)
	return nil
}

// Record makes e stand for the work so far. e must be of the stream's context.
func (b *Batch) Record(e *Event) { b.add(opRecord, e.handle, 0, 0, nil) }

// Mark is Record for a caller's stream. If serry cannot use that stream, the batch ends there with a *StreamError.
func (b *Batch) Mark(e *Event) { b.add(opMark, e.handle, 0, 0, nil) }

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

// Await is Submit and then Event.Poll, in the same entry of the context.
func (b *Batch) Await(e *Event, since time.Time, limit time.Duration) (done bool, err error) {
	return b.submit(poll{e.handle, time.Since(since), limit})
}

func (b *Batch) submit(p poll) (bool, error) {
	defer b.Discard()
	return b.stream.d.submit(b.commands, b.data, p)
}

// poll is the wait that follows the commands of a batch.
type poll struct {
	event         uint64 // 0: none
	waited, limit time.Duration
}

// submit reports whether the event of p is done.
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

// StreamError refuses a caller's stream, on which nothing was queued. It wraps ErrCapture if the stream is capturing a graph.
type StreamError struct{ err error }

func (e *StreamError) Error() string { return e.err.Error() }
func (e *StreamError) Unwrap() error { return e.err }
