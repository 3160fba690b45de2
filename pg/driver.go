package pg

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/pg/internal/errs"
)

// turnFor is how long a driver keeps its turn while another has a pair to step.
const pairTimeSlice = time.Millisecond

// acquire makes the caller the one that drives the group. It waits for at most a step of another one, or until ctx or the
// world is over.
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

// acquireIn is acquire for a caller without a context.
func (g *Group) acquireIn(d time.Duration) error {
	if g.lock.tryLockFair() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	err := g.acquireSlow(ctx)
	if err != nil && ctx.Err() != nil && g.w.overErr() == nil {
		return fmt.Errorf("serry: nothing was issued: another call has blocked group %x for %v: %w", g.id, d, err)
	}
	return err
}

// await waits for the turn, or for the end of w: then the turn is not taken.
func (g *Group) awaitLock(ctx context.Context, n need, w *Work) (held bool, err error) {
	for range 10 {
		g.w.ground.Yield()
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
		err = g.w.overErr()
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			g.removeWaiter(c, false)
			return false, err
		}
		g.w.ground.Await(ctx, 0, c.wake, g.w.isOver)
	}
}

// letGoWithin is how long the last step of a world that is over may take.
const releaseTimeout = time.Second

// letGo ends the operations of a world that is over, or waits until who drives has ended w, if that is not nil. Until then peers
// and links may read their buffers, so its error is not that of the world, which would be taken for the operation's.
func (g *Group) releaseBuffers(ctx context.Context, w *Work) error {
	c := g.addWaiter(needLock, w)
	for end := g.w.ground.Now() + releaseTimeout; !g.lock.tryLock(); {
		if w != nil && w.done.Load() {
			g.removeWaiter(c, false)
			return nil
		}
		left := end - g.w.ground.Now()
		if left <= 0 || ctx.Err() != nil {
			g.removeWaiter(c, false)
			return fmt.Errorf("the world has ended (%s), but group %x still uses the buffers of its operations: a Fill or Take callback of another call has not returned: %w",
				errs.Bare(g.w.overErr()), g.id, cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
		g.w.ground.Await(ctx, left, c.wake)
	}
	g.removeWaiter(c, true)
	defer g.release()
	_ = g.applyEpochs()
	return nil
}

// wanted says that who drives should hand its turn over. turn is since when it has it, from the first question on.
func (g *Group) shouldHandOver(turn *time.Duration) bool {
	if g.lock.hasUrgentWaiters() {
		return true
	}
	if !g.lock.hasPairWaiters() {
		return false
	}
	now := g.w.ground.Now()
	if *turn == 0 {
		*turn = now
	}
	return now-*turn >= pairTimeSlice
}

// handOver gives the turn to another caller and waits until it is back, ctx is over, or w has ended (over).
func (g *Group) handOver(ctx context.Context, w *Work) (held, over bool, err error) {
	n := needEnd
	if w.pair != nil {
		n = needPair
	}
	c := g.addWaiter(n, w)
	g.release()
	for end := (<-chan struct{})(g.w.isOver); ; {
		g.w.ground.Await(ctx, 0, c.wake, end)
		err = ctx.Err()
		if end != nil && isClosed(end) { // the next step finds it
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

// retake waits for the turn, whatever happens: a step of another one is bounded.
func (g *Group) reacquire() {
	if g.lock.tryLockFair() {
		return
	}
	c := g.addWaiter(needLock, nil)
	for !g.lock.tryLock() {
		g.w.ground.Await(context.Background(), 0, c.wake)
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

// quiet says that what is left to drive can wait: no peer needs a step of it, and nobody has asked to be told of its end.
func (g *Group) queueCanWait() bool {
	w := g.queue.head()
	return g.queue.len() == 1 && w.async && w.listeners.Load() == nil && g.comm.Quiet(&w.op)
}

// progress drives what callers have issued and do not wait for, until the group is closed. Then it ends what was issued last.
func (g *Group) progressLoop() {
	defer g.w.guard()
	g.runWorker()
	g.reacquire()
	_ = g.applyEpochs()
	g.release()
}

// attend stays away while a caller drives.
func (g *Group) runWorker() {
	alarm := time.NewTimer(dozeFor)
	defer alarm.Stop()
	for idle := true; ; {
		if idle && !g.worker.park(alarm) {
			return
		}
		if g.lock.hasWaiters() || !g.lock.tryLock() {
			g.worker.setAwaitingLock(true)
			// Who gives the word up from here on wakes us.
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

// lastLook says whether the progress goroutine should stay awake: who has moved before it said that it sleeps does not wake it.
func (g *Group) shouldStayAwake() bool {
	if g.lock.hasWaiters() || !g.lock.tryLockFair() {
		return true
	}
	defer g.release()
	return g.backgroundStep() || g.queue.empty()
}

// serve takes what nobody waits for on by a step.
func (g *Group) backgroundStep() (moved bool) {
	moved = g.advance()
	g.meterBackground(moved)
	if !g.queue.empty() {
		g.reportOverdue(g.w.ground.Now(), g.queue.head())
	}
	return moved
}
