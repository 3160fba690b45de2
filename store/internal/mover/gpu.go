package mover

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/transfer"
)

// streamTime is how long a batch waits for earlier work in the caller's CUDA stream.
const streamTime = time.Minute

// awaitStream waits for the stream of the batch's context, if it has one.
func (b *Batch) awaitStream() error {
	handle, ok := gpu.StreamOf(b.ctx)
	if !ok {
		return nil
	}
	before, err := b.gpu.Mark(handle)
	if err != nil {
		return err
	}
	defer before.Release()
	return before.Wait(b.ctx, streamTime)
}

// stage is a pinned host buffer through which the GPU memory of a chunk passes. The segments are in host memory, and checksums are computed
// there.
type stage struct {
	buffer []byte
	copier gpucopy.Copier
}

// enter redirects the requests of GPU spans to the pinned buffer. For a write, it also copies their bytes into the buffer.
func (x *stage) enter(spans []*Span, requests []transfer.Request) (err error) {
	used := 0
	for i, s := range spans {
		err = s.unusable
		if err == nil && s.gpu != nil && x.buffer == nil {
			x.buffer, err = gpucopy.Buffer(s.gpu)
		}
		if err != nil {
			break
		}
		if r := &requests[i]; s.gpu != nil {
			r.Local, used = x.buffer[used:][:len(s.Local)], used+len(s.Local)
			if r.Op == transfer.Write {
				x.copier.Copy(s.gpu, r.Local, s.Local)
			}
		}
	}
	if failure := x.copier.Wait(); err == nil {
		err = failure
	}
	return localError(err)
}

// leave copies the bytes of a read from the pinned buffer to the GPU.
func (x *stage) leave(spans []*Span, requests []transfer.Request) error {
	for i, s := range spans {
		if s.gpu != nil && requests[i].Op == transfer.Read {
			x.copier.Copy(s.gpu, s.Local, requests[i].Local)
		}
	}
	return localError(x.copier.Wait())
}

// gpuError is an ErrLocalMemory that the CUDA driver has reported.
type gpuError struct{ error }

func (e gpuError) Unwrap() []error { return []error{e.error, ErrLocalMemory} }

func localError(err error) error {
	if err == nil {
		return nil
	}
	return gpuError{fmt.Errorf("a buffer on a GPU: %w", err)}
}
