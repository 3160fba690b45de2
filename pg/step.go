package pg

import (
	"context"
	"time"

	"github.com/serry-project/serry/collectives"
)

// advance steps everything that may have bytes in flight.
func (g *Group) advance() (moved bool) {
	if g.applyEpochs() != nil {
		return true
	}
	for i := 0; i < min(g.queue.len(), g.opts.Depth); i++ {
		w := g.queue.at(i)
		if w.pair != nil {
			if w.pair.publish() {
				moved = true
			}
			continue
		}
		switch g.comm.Step(&w.op, i == 0) {
		case collectives.Progress:
			moved = true
		case collectives.Done:
			w.finish(nil)
			g.pop()
			return true
		case collectives.Failed:
			w.finish(w.op.Err)
			g.pop()
			return true
		case collectives.Moved:
			if g.applyEpochs() == nil && i < g.queue.len() && g.queue.at(i) == w {
				g.comm.Restart(&w.op)
			}
			return true
		case collectives.Broken:
			g.failOnGPUError(w.op.Err)
			return true
		case collectives.Mismatch:
			if g.losses.failure() != nil { // it was decided, and fits only others
				w.finish(g.losses.failure())
				g.pop()
				return true
			}
			g.reportMismatch(w.op.Err)
		}
	}
	return moved
}

const (
	spinSteps       = 50                    // some microseconds: as long as it takes to give the core to another and get it back
	holdFor         = 20 * time.Microsecond // a few turns of the ranks of another core
	yieldFor        = 200 * time.Microsecond
	sleepAtMost     = 100 * time.Millisecond
	overdueInterval = 200 * time.Millisecond
	abortPoll       = 200 * time.Microsecond

	// longOperation is the number of steps after which a rank that never had to wait counts as held in its operation.
	longOperation = 8
)

// drive advances until w is done, or the context is over: that is the error.
func (g *Group) drive(ctx context.Context, w *Work) error {
	return g.stepAndRelock(ctx, func() bool { return g.advance() }, func() bool { return w.done.Load() }, w)
}

// until is steps for a caller that goes on with the turn, whatever has happened.
func (g *Group) stepAndRelock(ctx context.Context, step, done func() bool, w *Work) error {
	held, err := g.stepUntil(ctx, step, done, w)
	if !held {
		g.reacquire()
	}
	return err
}

// steps steps until done, waiting in three stages: spin while the host's ranks fit on its cores, yield for a bounded
// time, then sleep on the group's generation word. Meanwhile others may have the turn, and w may end in theirs: then the
// turn is not held any more. The error is that of ctx.
func (g *Group) stepUntil(ctx context.Context, step, done func() bool, w *Work) (held bool, err error) {
	var since, first, turn time.Duration // since, first: the wait, with this turn and with those before
	for n, moves := 0, 0; ; n++ {
		moved := step()
		if done() {
			break
		}
		if g.lock.hasWaiters() && g.shouldHandOver(&turn) {
			g.trackIssue(w)
			g.endWait()
			if held, over, err := g.handOver(ctx, w); over || err != nil {
				return held, err
			}
			since, turn = 0, 0
			continue
		}
		if moved {
			n, since, first = 0, 0, 0
			g.clearShownWait()
			moves++
			if moves == longOperation {
				g.enterWait(w, g.w.ground.Now())
			}
			if w.op.Copying() && ctx.Err() != nil {
				g.endWait()
				return true, ctx.Err()
			}
			if g.canReceiveInline(w) {
				if err := ctx.Err(); err != nil {
					g.endWait()
					return true, err
				}
				g.receiveInline(w)
			}
			continue
		}
		if n == briefPolls {
			g.trackIssue(w)
		}
		if g.w.canSpin() && n < spinSteps && !w.bulk() {
			g.w.ground.Spin()
			continue
		}
		now := g.w.ground.Now()
		if since == 0 {
			since = now
			if first == 0 {
				first = now
			}
			g.enterWait(w, now)
			g.trackWait(w, first)
			g.spread(g.queue.lastSeq(), now)
			if err := ctx.Err(); err != nil {
				g.endWait()
				return true, err
			}
		}
		g.reportOverdue(now, w)
		if now-since < holdFor && !g.w.canSpin() && w.pair == nil && g.comm.LastOfCore(&w.op) {
			continue // to yield would only have the core in the middle of a switch when the last rank comes
		}
		if now-since < yieldFor && !w.bulk() {
			if g.w.mesh == nil || !g.w.mesh.PollRDMA() {
				g.w.ground.Yield()
			}
			continue
		}
		g.ctxWaker.watch(ctx, &g.lock, g.comm)
		if err := ctx.Err(); err != nil {
			g.endWait()
			return true, err
		}
		g.showWait(w, first, now)
		g.lock.setHolderAsleep(true) // who comes from here on wakes us
		d := sleepAtMost
		if g.lock.hasPairWaiters() {
			d = pairTimeSlice
		}
		g.comm.Sleep(d, func() bool { return step() || done() || ctx.Err() != nil || g.lock.hasUrgentWaiters() })
		g.lock.setHolderAsleep(false)
	}
	g.endWait()
	return true, nil
}
