package pg

import (
	"context"
	"time"
)

const (
	spinSteps       = 50                    // how often the driver spins before it yields; that takes a few microseconds, about as long as a yield
	holdFor         = 20 * time.Microsecond // how long a rank keeps its core while all other ranks on it wait in the same operation
	yieldFor        = 200 * time.Microsecond
	sleepAtMost     = 100 * time.Millisecond
	overdueInterval = 200 * time.Millisecond
	abortPoll       = 200 * time.Microsecond

	// longOperation is the number of steps after which a rank publishes that it is in its operation, even if it never had to wait.
	longOperation = 8
)

// drive advances the queue until w has ended or ctx has, and returns ctx's error. The progress lock is held before and after.
func (d *driver) drive(ctx context.Context, w *Work) error {
	return d.stepAndRelock(ctx, func() bool { return d.pipe.advance() }, func() bool { return w.done.Load() }, w)
}

// stepAndRelock is like stepUntil, but always returns with the progress lock.
func (d *driver) stepAndRelock(ctx context.Context, step, done func() bool, w *Work) error {
	held, err := d.stepUntil(ctx, step, done, w)
	if !held {
		d.lock.reacquire()
	}
	return err
}

// stepUntil calls step until done returns true or ctx ends, and returns ctx's error. The caller holds the progress lock. While nothing
// moves it waits in three stages: it spins if the host has a core for each rank, then yields for a bounded time, and then sleeps on the
// group's futex.
//
// It hands the lock to other callers that need it. If w or ctx ends meanwhile, it returns without the lock, and held is false.
//
// A rank does not yield while all other ranks on its core wait in the same operation, since they have nothing to do either. That shortens a
// barrier of 4 ranks on 2 cores by about a third.
func (d *driver) stepUntil(ctx context.Context, step, done func() bool, w *Work) (held bool, err error) {
	var since, first, turn time.Duration // first is when the wait began; since restarts after each handover
	if d.canReceiveInline(w) {
		d.receiveInline(w, step, done)
		if done() {
			return true, nil
		}
	}
	for n, moves := 0, 0; ; n++ {
		moved := step()
		if done() {
			break
		}
		if d.lock.hasWaiters() && d.lock.shouldHandOver(&turn) {
			d.trackIssue(w)
			d.waiting.end()
			if held, over, err := d.handOver(ctx, w); over || err != nil {
				return held, err
			}
			since, turn = 0, 0
			continue
		}
		if moved {
			n, since, first = 0, 0, 0
			d.waiting.clearShown()
			moves++
			if moves == longOperation {
				d.waiting.enter(w, d.proc.ground.Now())
			}
			if w.op.Copying() && ctx.Err() != nil {
				d.waiting.end()
				return true, ctx.Err()
			}
			if d.canReceiveInline(w) {
				if err := ctx.Err(); err != nil {
					d.waiting.end()
					return true, err
				}
				d.receiveInline(w, step, done)
			}
			continue
		}
		if n == briefPolls {
			d.trackIssue(w)
		}
		if d.proc.canSpin() && n < spinSteps && !w.bulk() {
			d.proc.ground.Spin()
			continue
		}
		now := d.proc.ground.Now()
		if since == 0 {
			since = now
			if first == 0 {
				first = now
			}
			d.waiting.enter(w, now)
			d.trackWait(w, first)
			d.spreader.spread(d.groupCore, d.pipe.queue.lastSeq(), now)
			if err := ctx.Err(); err != nil {
				d.waiting.end()
				return true, err
			}
		}
		d.waiting.reportOverdue(now, w)
		if now-since < holdFor && !d.proc.canSpin() && w.exchange == nil && d.comm.LastOfCore(&w.op) {
			continue // keep the core: after a yield, it might be in the middle of a context switch when the last rank arrives
		}
		if now-since < yieldFor && !w.bulk() {
			if d.proc.mesh == nil || !d.proc.mesh.PollRDMA() {
				d.proc.ground.Yield()
			}
			continue
		}
		d.ctxWaker.watch(ctx, &d.lock, d.comm)
		if err := ctx.Err(); err != nil {
			d.waiting.end()
			return true, err
		}
		d.waiting.show(w, first, now)
		if m := d.proc.mesh; m != nil {
			m.Expect()
		}
		d.lock.setHolderAsleep(true) // from here on, new waiters wake this goroutine
		limit := sleepLimit(ctx, now-first, d.waiting.timeLeft, d.proc.cfg.HeartbeatLimit)
		if d.lock.hasPairWaiters() {
			limit = pairTimeSlice
		} else if d.sibling.more {
			limit = servePoll
		}
		d.comm.Sleep(limit, func() bool { return step() || done() || ctx.Err() != nil || d.lock.hasUrgentWaiters() })
		d.lock.setHolderAsleep(false)
	}
	d.waiting.end()
	return true, nil
}

// sleepLimit returns how long a waiting driver may sleep. Each wake-up costs CPU time, so it sleeps up to twice as long
// in a long wait whose timeout is not near. It still wakes often enough to keep the mesh looking for core dumps.
// Nothing wakes it when an Asked context ends, so a wait with such a context never sleeps longer.
func sleepLimit(ctx context.Context, waited, timeLeft, heartbeatLimit time.Duration) time.Duration {
	if _, polled := ctx.(Asked); polled || waited < sleepAtMost {
		return sleepAtMost
	}
	return max(sleepAtMost, min(2*sleepAtMost, timeLeft, heartbeatLimit/5))
}
