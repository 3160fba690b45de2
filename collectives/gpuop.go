package collectives

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/transport/region"
)

// An operation on GPU memory follows a plan.Schedule (scheduled.go) that treats all members as remote. Frames carry the location of the
// data, the receivers read it, and a completion hop follows. A rank arrives at the operation only when it is the head and the caller's
// stream has produced the input. This file covers the time until the arrival, and gpurun.go runs the schedule.

// gpuPath is the path of an operation on GPU memory. It is a schedulePath with a gpuBackend.
type gpuPath struct {
	*schedulePath
	gpus    gpus
	backend gpuBackend
	sizing  run           // used only to compute how much memory a new operation needs
	unready atomic.Uint64 // the sequence number of the head while it waits for the caller's stream, and otherwise 0
}

// gpuOp is the state of an operation on GPU memory.
type gpuOp struct {
	on     bool
	exec   *executor.Executor // nil if this rank's buffers are empty
	ready  gpu.Mark           // marks the point in the caller's stream at which the input is ready
	since  time.Duration      // when the operation, as the head, began to wait for ready; 0: it is not waiting
	staged []byte             // a copy of the input, which is kept for all attempts

	unready *atomic.Uint64 // points to gpuPath.unready while since is set
}

// pollEvery is how often a sleeping caller wakes to check a CUDA event.
const pollEvery = 50 * time.Microsecond

// gpuCaller is the value of header.caller in an operation on GPU memory. A peer that uses host memory then sees a mismatch.
const gpuCaller = 1

// admit finds out whether the buffers are GPU memory. If so, it records the current position of the caller's stream, which the operation
// must wait for.
func (gp *gpuPath) admit(o *Op) error {
	if o.Kind == Barrier || o.Kind == Exchange {
		return nil
	}
	d, empty, err := o.locate(gp.cfg.Rank)
	switch {
	case err != nil:
		return err
	case empty:
		o.gpu.on = (o.Kind == AllToAll || o.all > 0) && (o.GPU || o.pointsToGPU())
		return nil
	case d == nil && o.GPU:
		return &ErrBadCall{o.Kind, "the call is for GPU memory, but its buffers are host memory, or were freed"}
	case d == nil:
		return nil
	case gp.cfg.Regions == nil:
		return &ErrBadCall{o.Kind, "this group has no transport for GPU memory"}
	}
	// The mark comes first, because it refuses a capturing stream. A new executor may load kernels, which would invalidate the capture.
	ready, err := d.Mark(o.Stream)
	if err != nil {
		return fmt.Errorf("serry: %v: %w", o.Kind, err)
	}
	x, err := gp.gpus.executor(d)
	if err != nil {
		ready.Release()
		return fmt.Errorf("serry: %v: %w", o.Kind, err)
	}
	o.gpu.on, o.gpu.exec, o.gpu.ready = true, x, ready
	return nil
}

// locate returns the GPU that holds the buffers which this rank uses, or nil if they are host memory.
func (c *Call) locate(rank int) (d *gpu.Device, empty bool, err error) {
	bad := func(f string, a ...any) error { return &ErrBadCall{c.Kind, fmt.Sprintf(f, a...)} }
	sides := [...]buffer{{one: c.In, many: c.Ins}, {one: c.Out, many: c.Outs}}
	if !c.gives(rank) || c.Kind == Broadcast && c.Root != rank {
		sides[0] = buffer{}
	}
	if !c.takes(rank) {
		sides[1] = buffer{}
	}
	align := uint64(c.DType.Size())
	if c.DType.Complex() {
		align /= 2
	}
	empty = true
	for s := range sides {
		for i := range sides[s].pieces() {
			if sides[s].many != nil && len(sides[s].many) == 0 || len(sides[s].piece(i)) == 0 {
				continue
			}
			b := sides[s].piece(i)
			at, err := gpu.Locate(b)
			if at == nil && err == nil && c.Stream != 0 && !region.Accessible(b, false) {
				err = fmt.Errorf("the buffer at %#x is %w", gpu.Address(b), region.ErrNotMapped)
			}
			switch {
			case errors.Is(err, gpu.ErrSticky), errors.Is(err, gpu.ErrNoDriver):
				return nil, false, fmt.Errorf("serry: %v: %w", c.Kind, err)
			case err != nil:
				return nil, false, bad("%v", err)
			case !empty && at != d:
				return nil, false, bad("one buffer is %s and another %s: move them to the same device", gpu.Place(d), gpu.Place(at))
			case at != nil && c.Kind.reduces() && gpu.Address(b)%align != 0:
				return nil, false, bad("the GPU buffer at %#x is not aligned to its elements of %v", gpu.Address(b), c.DType)
			}
			d, empty = at, false
		}
	}
	return d, empty, nil
}

// pointsToGPU reports whether any buffer of the call refers to GPU memory, even one that is empty or that this rank ignores.
func (c *Call) pointsToGPU() bool {
	onGPU := gpu.StartsOnDevice
	return onGPU(c.In) || onGPU(c.Out) || slices.ContainsFunc(c.Ins, onGPU) || slices.ContainsFunc(c.Outs, onGPU)
}

// enter prepares an attempt, without touching any buffer. A rank whose own buffers are empty has no GPU, and relays other ranks' data in
// host memory.
func (gp *gpuPath) enter(o *Op) {
	o.schedule, o.remote.used = scheduleOp{backend: hostBackend{}}, true
	if o.gpu.exec != nil {
		o.schedule.backend = &gp.backend
	}
	o.in = buffer{one: o.In, many: o.Ins, gpu: o.gpu.exec}
	o.out = buffer{one: o.Out, many: o.Outs, gpu: o.gpu.exec}
	if !o.takes(gp.cfg.Rank) {
		o.out.one, o.out.many = nil, nil
	}
	if o.gpu.staged != nil {
		o.in.one, o.in.many = o.gpu.staged, nil
	}
	o.own, o.ownAt = o.in, 0
	if o.Kind == ReduceScatter || o.Kind == Scatter {
		o.ownAt = o.offs[gp.cfg.Rank]
	}
}

func (gp *gpuPath) advance(o *Op, head, belowCut bool) (_ Status, ready bool) {
	if o.published == 0 {
		if !head {
			return Blocked, false
		}
		if ready, err := gp.inputReady(o); err != nil {
			return gpuFailed(o, err), false
		} else if !ready {
			return Blocked, false
		}
	}
	return gp.schedulePath.advance(o, head, belowCut)
}

// reserve grows the GPU memory pool to the size that the operation will need.
func (gp *gpuPath) reserve(o *Op) error {
	x, r := o.gpu.exec, &gp.sizing
	r.prepare(gp.common, o)
	defer r.forget()
	staged, err := x.Alloc(r.stagedBytes())
	if err == nil {
		var scratch []byte
		scratch, err = x.Alloc(r.laneBytes() * r.lanesInUse())
		x.Free(scratch)
	}
	x.Free(staged)
	if err != nil {
		return fmt.Errorf("serry: %v: nothing was issued: %w", o.Kind, err)
	}
	return nil
}

// stagedBytes returns the size of the copy that must be made of the input before the schedule starts, or 0.
func (r *run) stagedBytes() int {
	o, me := r.o, r.c.cfg.Rank
	switch {
	case o.gpu.staged != nil || o.rootless():
		return 0
	case o.Reduce == dtype.PremulSum && o.Kind.reduces():
	case !o.gives(me) || !o.in.overlaps(&o.out):
		return 0
	case !o.Kind.parted():
		if r.worksInPlace() {
			return 0
		}
	case !o.Keep || !o.Kind.reduces():
		at := 0
		for i := 0; o.Kind == Gather && i < me; i++ {
			at += o.OutParts[i]
		}
		if n := o.part(me, me); n > 0 && o.in.same(o.ownAt, &o.out, at, n) {
			return 0
		}
	}
	return o.Call.in
}

// inputReady reports whether the caller's stream has produced the input of the head operation. An error comes from the GPU.
func (gp *gpuPath) inputReady(o *Op) (bool, error) {
	g := &o.gpu
	if g.exec == nil {
		return true, nil
	}
	now := gp.mem.Now()
	if ready, err := g.ready.Reached(); ready || err != nil {
		g.stopWaiting()
		return ready, err
	}
	if g.since == 0 {
		g.since, g.unready = now, &gp.unready
		g.unready.Store(o.Seq)
	}
	if limit := executor.Limit(o.Deadline); now-g.since > limit {
		return false, g.ready.Late(limit)
	}
	gp.waker.retryWithin(max(pollEvery, (now-g.since)/16))
	return false, nil
}

// AwaitsStream reports whether the operation waits for the caller's CUDA stream. The rank has not arrived then, and waits for no peer.
func (o *Op) AwaitsStream() bool { return o.gpu.since != 0 }

// Reached returns the last operation at which this rank has arrived, given the last that it has issued. That is lower than issued while the
// head waits for the caller's CUDA stream, or an operation is withheld. The event loop may call it.
func (c *Comm) Reached(issued uint64) uint64 {
	if withheld := c.status.word(statusWithheld).Load(); withheld != 0 {
		issued = min(issued, withheld-1)
	}
	return c.paths.gpu.reached(issued)
}

func (gp *gpuPath) reached(issued uint64) uint64 {
	if seq := gp.unready.Load(); seq != 0 {
		return min(issued, seq-1)
	}
	return issued
}

func (g *gpuOp) stopWaiting() {
	if g.since != 0 {
		g.unready.Store(0)
		g.since = 0
	}
}

// end frees the GPU memory that the operation holds. It must be called only after the operation's schedule has ended.
func (g *gpuOp) end() {
	if g.exec != nil && g.exec.Err() == nil { // after a GPU error, queued work may still use the memory, so it is not freed
		g.exec.Free(g.staged)
	}
	g.stopWaiting()
	g.ready.Release()
	*g = gpuOp{}
}

// gpuFailed ends a step because this rank's GPU has failed.
func gpuFailed(o *Op, err error) Status {
	o.Err = err
	return Broken
}
