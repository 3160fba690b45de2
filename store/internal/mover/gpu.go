package mover

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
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
func (x *stage) enter(spans []*Span, requests []transfer.Request) error {
	used := 0
	for i, s := range spans {
		err := s.unusable
		if err == nil && s.gpu != nil && x.buffer == nil {
			x.buffer, err = gpucopy.Buffer(s.gpu)
		}
		if err != nil {
			return localError(err)
		}
		if r := &requests[i]; s.gpu != nil {
			r.Local, used = x.buffer[used:][:len(s.Local)], used+len(s.Local)
		}
	}
	if requests[0].Op == transfer.Write {
		return x.copyAll(spans, requests)
	}
	return nil
}

// leave copies the bytes of a read from the pinned buffer to the GPU.
func (x *stage) leave(spans []*Span, requests []transfer.Request) error {
	if requests[0].Op == transfer.Read {
		return x.copyAll(spans, requests)
	}
	return nil
}

// copyAll copies the GPU spans from or to the pinned buffer. Small ones share a kernel launch.
func (x *stage) copyAll(spans []*Span, requests []transfer.Request) error {
	if len(spans) >= kernels.LeastBlocks && x.kernelsReachBuffer(spans) {
		x.copier.OnGPU()
	}
	for i, s := range spans {
		switch r := &requests[i]; {
		case s.gpu == nil:
		case r.Op == transfer.Write:
			x.copier.Copy(s.gpu, r.Local, s.Local)
		default:
			x.copier.Copy(s.gpu, s.Local, r.Local)
		}
	}
	return localError(x.copier.Wait())
}

// kernelsReachBuffer reports whether the kernels of all the spans' GPUs can access the buffer.
func (x *stage) kernelsReachBuffer(spans []*Span) bool {
	var checked *gpu.Device
	for _, s := range spans {
		if s.gpu == nil || s.gpu == checked {
			continue
		}
		if !s.gpu.KernelsReach(x.buffer) {
			return false
		}
		checked = s.gpu
	}
	return true
}

// joinStaged appends the requests to joined, and merges those of GPU spans that are adjacent in
// their segment. They are adjacent in the pinned buffer too. The engine asks the driver about the
// memory of every request, so one request for each piece would cost a driver call for each.
func joinStaged(joined []transfer.Request, spans []*Span, requests []transfer.Request) []transfer.Request {
	for i, r := range requests {
		if i > 0 && stagedNeighbours(spans[i-1], spans[i]) {
			last := &joined[len(joined)-1]
			last.Local = last.Local[:len(last.Local)+len(r.Local)]
		} else {
			joined = append(joined, r)
		}
	}
	return joined
}

// stagedNeighbours reports whether two spans are on GPUs, and s begins where before ends.
func stagedNeighbours(before, s *Span) bool {
	adjacent := before.Key == s.Key && before.Offset+uint64(len(before.Local)) == s.Offset
	return adjacent && before.gpu != nil && s.gpu != nil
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
