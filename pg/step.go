package pg

import (
	"context"
	"time"
)

const (
	spinSteps       = 50                    // a few microseconds: about the cost of yielding the core and getting it back
	holdFor         = 20 * time.Microsecond // long enough for the ranks of another core to run a few times
	yieldFor        = 200 * time.Microsecond
	sleepAtMost     = 100 * time.Millisecond
	overdueInterval = 200 * time.Millisecond
	abortPoll       = 200 * time.Microsecond

	// longOperation is the number of steps after which a rank that never had to wait counts as held in its operation.
	longOperation = 8
)

// drive advances the queue until w has ended or ctx has, and returns ctx's error. The progress lock is held before and after.
func (g *Group) drive(ctx context.Context, w *Work) error {
	return g.stepAndRelock(ctx, func() bool { return g.pipe.advance() }, func() bool { return w.done.Load() }, w)
}

// stepAndRelock is stepUntil for a caller that needs the progress lock afterwards in any case.
func (g *Group) stepAndRelock(ctx context.Context, step, done func() bool, w *Work) error {
	held, err := g.stepUntil(ctx, step, done, w)
	if !held {
		g.lock.reacquire()
	}
	return err
}

// stepUntil calls step until done returns true or ctx ends, and returns ctx's error. The caller holds the progress lock. While nothing
// moves it waits in three stages: it spins if the host has a core for each rank, then yields for a bounded time, and then sleeps on the
// group's futex.
//
// It hands the lock to other callers that need it. If w or ctx ends meanwhile, it returns without the lock, and held is false.
//
// A rank does not yield while all ranks on its core wait in the same operation. Together with reading the core number only every 16th
// operation, that takes a 4-rank barrier on 2 cores from 6.3 to 4.3 µs. Small data in the header's page, caching peers' progress and
// recording waits later each gained 3% or less.
func (g *Group) stepUntil(ctx context.Context, step, done func() bool, w *Work) (held bool, err error) {
	var since, first, turn time.Duration // first is when the wait began; since restarts after each handover
	for n, moves := 0, 0; ; n++ {
		moved := step()
		if done() {
			break
		}
		if g.lock.hasWaiters() && g.lock.shouldHandOver(&turn) {
			g.trackIssue(w)
			g.waiting.end()
			if held, over, err := g.handOver(ctx, w); over || err != nil {
				return held, err
			}
			since, turn = 0, 0
			continue
		}
		if moved {
			n, since, first = 0, 0, 0
			g.waiting.clearShown()
			moves++
			if moves == longOperation {
				g.waiting.enter(w, g.proc.ground.Now())
			}
			if w.op.Copying() && ctx.Err() != nil {
				g.waiting.end()
				return true, ctx.Err()
			}
			if g.canReceiveInline(w) {
				if err := ctx.Err(); err != nil {
					g.waiting.end()
					return true, err
				}
				g.receiveInline(w)
			}
			continue
		}
		if n == briefPolls {
			g.trackIssue(w)
		}
		if g.proc.canSpin() && n < spinSteps && !w.bulk() {
			g.proc.ground.Spin()
			continue
		}
		now := g.proc.ground.Now()
		if since == 0 {
			since = now
			if first == 0 {
				first = now
			}
			g.waiting.enter(w, now)
			g.trackWait(w, first)
			g.spreader.spread(&g.groupCore, g.pipe.queue.lastSeq(), now)
			if err := ctx.Err(); err != nil {
				g.waiting.end()
				return true, err
			}
		}
		g.waiting.reportOverdue(now, w)
		if now-since < holdFor && !g.proc.canSpin() && w.pair == nil && g.comm.LastOfCore(&w.op) {
			continue // after a yield, the core would be in mid-switch when the last rank arrives
		}
		if now-since < yieldFor && !w.bulk() {
			if g.proc.mesh == nil || !g.proc.mesh.PollRDMA() {
				g.proc.ground.Yield()
			}
			continue
		}
		g.ctxWaker.watch(ctx, &g.lock, g.comm)
		if err := ctx.Err(); err != nil {
			g.waiting.end()
			return true, err
		}
		g.waiting.show(w, first, now)
		g.lock.setHolderAsleep(true) // from here on, new waiters wake this goroutine
		d := sleepAtMost
		if g.lock.hasPairWaiters() {
			d = pairTimeSlice
		}
		g.comm.Sleep(d, func() bool { return step() || done() || ctx.Err() != nil || g.lock.hasUrgentWaiters() })
		g.lock.setHolderAsleep(false)
	}
	g.waiting.end()
	return true, nil
}
