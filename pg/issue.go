package pg

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// enter takes the progress lock for a new blocking operation. After a local Abort it first waits for the members' agreement, so that
// the operation fails with their error.
func (d *driver) enter(ctx context.Context) error {
	if d.aborted.Load() != nil {
		if err := d.awaitAbort(ctx); err != nil {
			return err
		}
	}
	return d.lock.acquire(ctx)
}

// run issues one operation, and drives the group until it has ended. s divides its buffers among the ranks, and may be nil.
func (d *driver) run(ctx context.Context, call *collectives.Call, s *split) (Result, error) {
	if err := d.enter(ctx); err != nil {
		return Result{}, err
	}
	defer d.release()
	if gpu.Loaded() {
		streamed := withStream(ctx, *call)
		call = &streamed
	}
	w, err := d.issue(call, s)
	if err != nil {
		return Result{}, err
	}
	held, err := d.stepUntil(ctx, func() bool { return d.pipe.advance() }, func() bool { return w.done.Load() }, w)
	if !held {
		d.lock.reacquire()
	}
	if !w.done.Load() {
		return Result{}, d.pipe.giveUp(fmt.Sprintf("%v %d", call.Kind, w.op.Seq), err)
	}
	if w.err != nil {
		return w.res, d.pipe.report(w)
	}
	res := w.res
	d.pipe.queue.recycleWork(w)
	return res, nil
}

// issue numbers and queues a blocking operation, without waiting. The caller holds the progress lock.
func (d *driver) issue(call *collectives.Call, s *split) (*Work, error) {
	if err := d.pipe.checkIssue(); err != nil {
		return nil, err
	}
	for _, x := range d.pipe.queue.all() {
		if x.exchange != nil && x.err == nil {
			return nil, fmt.Errorf("%w: %v while a dispatch (operation %d) waits for its combine", ErrOutOfStep, call.Kind, x.op.Seq)
		}
	}
	w := d.newWork()
	w.op.Call = *call
	err := w.setParts(s)
	if err == nil {
		err = d.pipe.begin(w)
	}
	if err != nil {
		w.op.End()
		d.pipe.queue.recycleWork(w)
		return nil, err
	}
	return w, nil
}

// newWork returns an unused Work for a blocking operation.
func (d *driver) newWork() *Work {
	if w := d.pipe.queue.freeWorks.take(); w != nil {
		return w
	}
	return &Work{d: d}
}

// start implements Group.Start.
func (d *driver) start(call *collectives.Call) (*Work, error) {
	if err := d.acquireIn(d.opts.Timeout); err != nil {
		return nil, err
	}
	defer d.release()
	w := &Work{d: d, async: true}
	w.op.Call = *call
	if err := d.pipe.applyEpochs(); err != nil {
		d.pipe.finish(w, err)
		return w, nil
	}
	if e := d.pipe.losses.oldestPending(); e != nil {
		d.pipe.finish(w, e)
		return w, nil
	}
	if d.pipe.losses.failure() != nil {
		d.pipe.finish(w, d.pipe.losses.failure())
		return w, nil
	}
	if a := d.aborted.Load(); a != nil {
		d.pipe.finish(w, a)
		return w, nil
	}
	if err := w.setParts(nil); err != nil {
		return nil, err
	}
	if err := d.pipe.begin(w); err != nil {
		w.op.End()
		return nil, err
	}
	w.kind, w.seq = call.Kind, w.op.Seq // copied, because op may be cleared when it ends
	d.startWorker()
	d.pipe.advance()
	if w.done.Load() && d.pipe.queue.empty() {
		return w, nil
	}
	if !w.done.Load() {
		d.trackIssue(w)
	}
	d.handToWorker()
	return w, nil
}
