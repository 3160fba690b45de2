package pg

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/pg/internal/errs"
)

// acquireIn is acquire with a timeout, for a caller without a context.
func (g *Group) acquireIn(d time.Duration) error {
	if g.lock.tryLockFair() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	err := g.lock.acquireSlow(ctx)
	if err != nil && ctx.Err() != nil && g.proc.overErr() == nil {
		return fmt.Errorf("serry: nothing was issued: another call has blocked group %x for %v: %w", g.id, d, err)
	}
	return err
}

// releaseTimeout is how long a driver's last step may take after the world has ended.
const releaseTimeout = time.Second

// releaseBuffers fails the group's operations after the world has ended, or waits until the current driver has failed w, if that is not
// nil. Until then, peers and links may still read their buffers. Its error therefore does not wrap the world's, which the caller would
// take for the end of the operation.
func (g *Group) releaseBuffers(ctx context.Context, w *Work) error {
	c := g.lock.addWaiter(needLock, w)
	for end := g.proc.ground.Now() + releaseTimeout; !g.lock.tryLock(); {
		if w != nil && w.done.Load() {
			g.lock.removeWaiter(c, false)
			return nil
		}
		left := end - g.proc.ground.Now()
		if left <= 0 || ctx.Err() != nil {
			g.lock.removeWaiter(c, false)
			return fmt.Errorf("the world has ended (%s), but group %x still uses the buffers of its operations: a Fill or Take callback of another call has not returned: %w",
				errs.Bare(g.proc.overErr()), g.id, cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
		g.proc.ground.Await(ctx, left, c.wake)
	}
	g.lock.removeWaiter(c, true)
	defer g.release()
	_ = g.pipe.applyEpochs()
	return nil
}

// handOver releases the progress lock to a waiter. It returns when it has the lock again (held), w has ended (over), or ctx has.
func (g *Group) handOver(ctx context.Context, w *Work) (held, over bool, err error) {
	n := needEnd
	if w.pair != nil {
		n = needPair
	}
	c := g.lock.addWaiter(n, w)
	g.release()
	for end := g.proc.life.ended(); ; {
		g.proc.ground.Await(ctx, 0, c.wake, end)
		err = ctx.Err()
		if end != nil && isClosed(end) { // the world has ended: take the lock, so that the next step fails w
			end = nil
			g.lock.makeUrgent(c)
		}
		held = err == nil && !c.workEnded() && g.lock.tryLock()
		over = c.workEnded()
		if held || over || err != nil {
			g.lock.removeWaiter(c, held)
			return held, over, err
		}
	}
}

// release frees the progress lock, and wakes the next driver.
func (g *Group) release() {
	workLeft := !g.pipe.queue.empty()
	g.lock.release(workLeft, workLeft && g.pipe.canWait())
}

// progressLoop is the progress goroutine. It drives the operations that no caller waits for until the group is closed, and then fails
// those that are left.
func (g *Group) progressLoop() {
	defer g.proc.guard()
	g.runWorker()
	g.lock.reacquire()
	_ = g.pipe.applyEpochs()
	g.release()
}

// runWorker steps the queue whenever it has operations and no caller wants the progress lock. It returns when the group is closed.
func (g *Group) runWorker() {
	alarm := time.NewTimer(dozeFor)
	defer alarm.Stop()
	for idle := true; ; {
		if idle && !g.lock.worker.park(alarm) {
			return
		}
		if g.lock.hasWaiters() || !g.lock.tryLock() {
			g.lock.worker.setAwaitingLock(true)
			// From here on, a driver that releases the lock wakes this goroutine. Try again, in case one has just done so.
			if g.lock.hasWaiters() || !g.lock.tryLock() {
				ok := g.lock.worker.park(alarm)
				g.lock.worker.setAwaitingLock(false)
				if !ok {
					return
				}
				idle = false
				continue
			}
			g.lock.worker.setAwaitingLock(false)
		}
		moved := g.backgroundStep()
		idle = g.pipe.queue.empty()
		g.release()
		if !moved && !idle {
			g.comm.Sleep(time.Millisecond, g.shouldStayAwake)
		}
	}
}

// shouldStayAwake is the progress goroutine's last check before it sleeps. A peer that moved before the sleep was announced does not
// wake it.
func (g *Group) shouldStayAwake() bool {
	if g.lock.hasWaiters() || !g.lock.tryLockFair() {
		return true
	}
	defer g.release()
	return g.backgroundStep() || g.pipe.queue.empty()
}

// backgroundStep advances the queue by one step while no caller waits.
func (g *Group) backgroundStep() (moved bool) {
	moved = g.pipe.advance()
	g.waiting.meterBackground(moved)
	if !g.pipe.queue.empty() {
		g.waiting.reportOverdue(g.proc.ground.Now(), g.pipe.queue.head())
	}
	return moved
}
