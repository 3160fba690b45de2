package pg

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/pg/internal/errs"
)

// pairTimeSlice is how long a driver keeps the progress lock while another caller has a Pair to step.
const pairTimeSlice = time.Millisecond

// acquire takes the progress lock. It waits for at most one step of the current driver, and fails if ctx or the world ends first.
func (g *Group) acquire(ctx context.Context) error {
	if g.lock.tryLockFair() {
		return nil
	}
	return g.acquireSlow(ctx)
}

//go:noinline
func (g *Group) acquireSlow(ctx context.Context) error {
	_, err := g.awaitLock(ctx, needLock, nil)
	return err
}

// acquireIn is acquire with a timeout, for a caller without a context.
func (g *Group) acquireIn(d time.Duration) error {
	if g.lock.tryLockFair() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	err := g.acquireSlow(ctx)
	if err != nil && ctx.Err() != nil && g.proc.overErr() == nil {
		return fmt.Errorf("serry: nothing was issued: another call has blocked group %x for %v: %w", g.id, d, err)
	}
	return err
}

// awaitLock waits for the progress lock. If w is not nil and ends first, it returns without the lock.
func (g *Group) awaitLock(ctx context.Context, n need, w *Work) (held bool, err error) {
	for range 10 {
		g.proc.ground.Yield()
		if w != nil && w.done.Load() {
			return false, nil
		}
		if g.lock.tryLockFair() {
			return true, nil
		}
	}
	c := g.addWaiter(n, w)
	for {
		if c.workEnded() || w != nil && w.done.Load() {
			g.removeWaiter(c, false)
			return false, nil
		}
		if g.lock.tryLock() {
			g.removeWaiter(c, true)
			return true, nil
		}
		err = g.proc.overErr()
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			g.removeWaiter(c, false)
			return false, err
		}
		g.proc.ground.Await(ctx, 0, c.wake, g.proc.life.ended())
	}
}

// releaseTimeout is how long a driver's last step may take after the world has ended.
const releaseTimeout = time.Second

// releaseBuffers fails the group's operations after the world has ended, or waits until the current driver has failed w, if that is not
// nil. Until then, peers and links may still read their buffers. Its error therefore does not wrap the world's, which the caller would
// take for the end of the operation.
func (g *Group) releaseBuffers(ctx context.Context, w *Work) error {
	c := g.addWaiter(needLock, w)
	for end := g.proc.ground.Now() + releaseTimeout; !g.lock.tryLock(); {
		if w != nil && w.done.Load() {
			g.removeWaiter(c, false)
			return nil
		}
		left := end - g.proc.ground.Now()
		if left <= 0 || ctx.Err() != nil {
			g.removeWaiter(c, false)
			return fmt.Errorf("the world has ended (%s), but group %x still uses the buffers of its operations: a Fill or Take callback of another call has not returned: %w",
				errs.Bare(g.proc.overErr()), g.id, cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
		g.proc.ground.Await(ctx, left, c.wake)
	}
	g.removeWaiter(c, true)
	defer g.release()
	_ = g.applyEpochs()
	return nil
}

// shouldHandOver reports whether the driver should give the progress lock to a waiter. *turn is when it first saw a waiter with
// needPair, and starts as 0.
func (g *Group) shouldHandOver(turn *time.Duration) bool {
	if g.lock.hasUrgentWaiters() {
		return true
	}
	if !g.lock.hasPairWaiters() {
		return false
	}
	now := g.proc.ground.Now()
	if *turn == 0 {
		*turn = now
	}
	return now-*turn >= pairTimeSlice
}

// handOver releases the progress lock to a waiter. It returns when it has the lock again (held), w has ended (over), or ctx has.
func (g *Group) handOver(ctx context.Context, w *Work) (held, over bool, err error) {
	n := needEnd
	if w.pair != nil {
		n = needPair
	}
	c := g.addWaiter(n, w)
	g.release()
	for end := g.proc.life.ended(); ; {
		g.proc.ground.Await(ctx, 0, c.wake, end)
		err = ctx.Err()
		if end != nil && isClosed(end) { // the world has ended: take the lock, so that the next step fails w
			end = nil
			g.makeUrgent(c)
		}
		held = err == nil && !c.workEnded() && g.lock.tryLock()
		over = c.workEnded()
		if held || over || err != nil {
			g.removeWaiter(c, held)
			return held, over, err
		}
	}
}

// reacquire takes the progress lock, and cannot be cancelled. The wait is bounded by one step of the current driver.
func (g *Group) reacquire() {
	if g.lock.tryLockFair() {
		return
	}
	c := g.addWaiter(needLock, nil)
	for !g.lock.tryLock() {
		g.proc.ground.Await(context.Background(), 0, c.wake)
	}
	g.removeWaiter(c, true)
}

// addWaiter queues the caller for the progress lock, and wakes a sleeping driver that has to hand the lock over.
func (g *Group) addWaiter(n need, w *Work) *waiter {
	c := g.lock.addWaiter(n, w)
	if n != needEnd && g.lock.holderAsleep() {
		g.comm.Wake()
	}
	return c
}

// makeUrgent changes a waiter's need to needLock, and wakes a sleeping driver.
func (g *Group) makeUrgent(c *waiter) {
	g.lock.makeUrgent(c)
	if g.lock.holderAsleep() {
		g.comm.Wake()
	}
}

// release unlocks the progress lock, and wakes the next driver. A dozing progress goroutine is not woken for an operation that can wait.
func (g *Group) release() {
	workLeft := !g.queue.empty()
	canWait := workLeft && g.queueCanWait()
	g.lock.unlock()
	workLeft = workLeft && !(canWait && g.worker.isDozing())
	if workLeft || g.lock.hasWaiters() {
		g.wakeNext(workLeft)
	}
}

// removeWaiter ends a wait for the progress lock. A waiter that leaves without the lock may have consumed the wake-up that came with
// it, so it passes one on.
func (g *Group) removeWaiter(c *waiter, held bool) {
	g.lock.removeWaiter(c)
	if !held {
		g.wakeNext(true)
	}
}

// wakeNext wakes a waiter, or else the progress goroutine if operations are left.
func (g *Group) wakeNext(workLeft bool) {
	if g.lock.hasWaiters() && g.lock.wakeWaiter() {
		return
	}
	if workLeft {
		g.worker.wakeIfAwaitingLock()
	}
}

// queueCanWait reports whether the queue, which must not be empty, can go without a driver for a while. That is so if it holds only one
// asynchronous operation, which has no listener and of which no peer needs a step.
func (g *Group) queueCanWait() bool {
	w := g.queue.head()
	return g.queue.len() == 1 && w.async && w.listeners.Load() == nil && g.comm.Quiet(&w.op)
}

// progressLoop is the progress goroutine. It drives the operations that no caller waits for until the group is closed, and then fails
// those that are left.
func (g *Group) progressLoop() {
	defer g.proc.guard()
	g.runWorker()
	g.reacquire()
	_ = g.applyEpochs()
	g.release()
}

// runWorker steps the queue whenever it has operations and no caller wants the progress lock. It returns when the group is closed.
func (g *Group) runWorker() {
	alarm := time.NewTimer(dozeFor)
	defer alarm.Stop()
	for idle := true; ; {
		if idle && !g.worker.park(alarm) {
			return
		}
		if g.lock.hasWaiters() || !g.lock.tryLock() {
			g.worker.setAwaitingLock(true)
			// From here on, a driver that releases the lock wakes this goroutine. Try again, in case one has just done so.
			if g.lock.hasWaiters() || !g.lock.tryLock() {
				ok := g.worker.park(alarm)
				g.worker.setAwaitingLock(false)
				if !ok {
					return
				}
				idle = false
				continue
			}
			g.worker.setAwaitingLock(false)
		}
		moved := g.backgroundStep()
		idle = g.queue.empty()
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
	return g.backgroundStep() || g.queue.empty()
}

// backgroundStep advances the queue by one step while no caller waits.
func (g *Group) backgroundStep() (moved bool) {
	moved = g.advance()
	g.meterBackground(moved)
	if !g.queue.empty() {
		g.reportOverdue(g.proc.ground.Now(), g.queue.head())
	}
	return moved
}
