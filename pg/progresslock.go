package pg

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// progressLock decides which goroutine drives a group. Its holder, the driver, steps the operations of all callers, and owns the
// group's opQueue and lossLog.
//
// A mutex would not do, because the driver may wait long for a peer, and a caller that only issues an operation must not wait with it.
// So waiters say what they need, and the driver hands the lock over between two steps. A waiter whose operation ends under another
// driver is told so, and never takes the lock.
//
// Without contention, locking and unlocking are one atomic operation each. Any goroutine may call the methods. mu guards the lists and
// the waiters' needs. The counters of waiters change only under mu, and are read without it.
type progressLock struct {
	proc       *process
	wakeHolder func()         // interrupts the holder's sleep
	worker     progressWorker // gets the lock when operations are left and no caller wants it

	state          atomic.Int32 // bit 0: the lock is held. The higher bits count the waiters with needLock
	numWaiters     atomic.Int32
	numPairWaiters atomic.Int32 // with needPair
	asleep         atomic.Bool  // the holder sleeps, or is about to

	mu      sync.Mutex
	waiters []*waiter // oldest first
	free    []*waiter // for reuse
}

func (l *progressLock) init(proc *process, wakeHolder func()) {
	l.proc, l.wakeHolder = proc, wakeHolder
	l.worker.init()
}

// need is what a waiter waits for. Lower values are served first.
type need uint8

const (
	needLock need = iota // the lock, after the driver's current step
	needPair             // the lock, within pairTimeSlice: only its own caller can step a Pair
	needEnd              // the end of its operation, under any driver
)

// waiter is a goroutine that waits for a progressLock.
type waiter struct {
	need  need
	work  *Work       // the end of this operation also ends the wait; may be nil
	ended atomic.Bool // work has ended
	wake  chan struct{}
}

func (c *waiter) workEnded() bool { return c.ended.Load() }

// tryLock takes the lock if it is free, even ahead of waiters.
func (l *progressLock) tryLock() bool {
	for {
		v := l.state.Load()
		if v&1 != 0 {
			return false
		}
		if l.state.CompareAndSwap(v, v|1) {
			return true
		}
	}
}

// tryLockFair takes the lock if it is free and no waiter has needLock.
func (l *progressLock) tryLockFair() bool { return l.state.CompareAndSwap(0, 1) }

// release frees the lock, and wakes the next driver. workLeft tells whether operations are still queued. If canWait is also set, they
// need no step soon, and a dozing progress goroutine is left to wake by itself.
func (l *progressLock) release(workLeft, canWait bool) {
	l.state.Add(-1)
	workLeft = workLeft && !(canWait && l.worker.isDozing())
	if workLeft || l.hasWaiters() {
		l.wakeNext(workLeft)
	}
}

// inUse reports whether the lock is held, or a waiter has needLock.
func (l *progressLock) inUse() bool { return l.state.Load() != 0 }

func (l *progressLock) hasWaiters() bool       { return l.numWaiters.Load() > 0 }
func (l *progressLock) hasUrgentWaiters() bool { return l.state.Load() > 1 }
func (l *progressLock) hasPairWaiters() bool   { return l.numPairWaiters.Load() > 0 }

// setHolderAsleep tells new waiters whether they must wake the holder. The holder sets it before its last check for waiters, and a
// waiter reads it after addWaiter, so at least one of them sees the other.
func (l *progressLock) setHolderAsleep(asleep bool) { l.asleep.Store(asleep) }

// addWaiter queues a waiter, and wakes a sleeping holder that has to hand the lock over. The caller must pass the waiter to
// removeWaiter later.
func (l *progressLock) addWaiter(n need, w *Work) *waiter {
	l.mu.Lock()
	var c *waiter
	if k := len(l.free); k > 0 {
		c, l.free = l.free[k-1], l.free[:k-1]
	} else {
		c = &waiter{wake: make(chan struct{}, 1)}
	}
	c.need, c.work = n, w
	c.ended.Store(false)
	l.waiters = append(l.waiters, c)
	l.numWaiters.Add(1)
	l.count(n, 1)
	l.mu.Unlock()
	if n != needEnd && l.asleep.Load() {
		l.wakeHolder()
	}
	return c
}

// count adds delta to the number of waiters with a need. The caller holds l.mu.
func (l *progressLock) count(n need, delta int32) {
	switch n {
	case needLock:
		l.state.Add(2 * delta)
	case needPair:
		l.numPairWaiters.Add(delta)
	}
}

// makeUrgent changes a waiter's need to needLock, and wakes the waiter and a sleeping holder.
func (l *progressLock) makeUrgent(c *waiter) {
	l.mu.Lock()
	l.count(c.need, -1)
	c.need = needLock
	l.count(c.need, 1)
	poke(c.wake)
	l.mu.Unlock()
	if l.asleep.Load() {
		l.wakeHolder()
	}
}

// removeWaiter takes a waiter out of the queue, and discards its pending wake-up. c must not be used afterwards. held tells whether
// the waiter has taken the lock. If it has not, it may have consumed the wake-up that announced the free lock, so it passes one on.
func (l *progressLock) removeWaiter(c *waiter, held bool) {
	l.mu.Lock()
	l.waiters = slices.DeleteFunc(l.waiters, func(x *waiter) bool { return x == c })
	l.numWaiters.Add(-1)
	l.count(c.need, -1)
	select {
	case <-c.wake:
	default:
	}
	c.work = nil
	l.free = append(l.free, c)
	l.mu.Unlock()
	if !held {
		l.wakeNext(true)
	}
}

// notifyEnded wakes the waiters of an operation that has ended.
func (l *progressLock) notifyEnded(w *Work) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.waiters {
		if c.work == w {
			c.ended.Store(true)
			poke(c.wake)
		}
	}
}

// wakeWaiter wakes the oldest waiter with the most urgent need, and reports whether there was one.
func (l *progressLock) wakeWaiter() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for n := needLock; n <= needEnd; n++ {
		for _, c := range l.waiters {
			if c.need == n {
				poke(c.wake)
				return true
			}
		}
	}
	return false
}

// wakeNext wakes a waiter, or else the progress goroutine if operations are left.
func (l *progressLock) wakeNext(workLeft bool) {
	if l.hasWaiters() && l.wakeWaiter() {
		return
	}
	if workLeft {
		l.worker.wakeIfAwaitingLock()
	}
}

// pairTimeSlice is how long a driver keeps the progress lock while another caller has a Pair to step.
const pairTimeSlice = time.Millisecond

// acquire takes the progress lock. It waits for at most one step of the current driver, and fails if ctx or the world ends first.
func (l *progressLock) acquire(ctx context.Context) error {
	if l.tryLockFair() {
		return nil
	}
	return l.acquireSlow(ctx)
}

//go:noinline
func (l *progressLock) acquireSlow(ctx context.Context) error {
	_, err := l.awaitLock(ctx, needLock, nil)
	return err
}

// awaitLock waits for the progress lock. If w is not nil and ends first, it returns without the lock.
func (l *progressLock) awaitLock(ctx context.Context, n need, w *Work) (held bool, err error) {
	for range 10 {
		l.proc.ground.Yield()
		if w != nil && w.done.Load() {
			return false, nil
		}
		if l.tryLockFair() {
			return true, nil
		}
	}
	c := l.addWaiter(n, w)
	for {
		if c.workEnded() || w != nil && w.done.Load() {
			l.removeWaiter(c, false)
			return false, nil
		}
		if l.tryLock() {
			l.removeWaiter(c, true)
			return true, nil
		}
		err = l.proc.overErr()
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			l.removeWaiter(c, false)
			return false, err
		}
		l.proc.ground.Await(ctx, 0, c.wake, l.proc.life.ended())
	}
}

// shouldHandOver reports whether the driver should give the progress lock to a waiter. *turn is when it first saw a waiter with
// needPair, and starts as 0.
func (l *progressLock) shouldHandOver(turn *time.Duration) bool {
	if l.hasUrgentWaiters() {
		return true
	}
	if !l.hasPairWaiters() {
		return false
	}
	now := l.proc.ground.Now()
	if *turn == 0 {
		*turn = now
	}
	return now-*turn >= pairTimeSlice
}

// reacquire takes the progress lock, and cannot be cancelled. The wait is bounded by one step of the current driver.
func (l *progressLock) reacquire() {
	if l.tryLockFair() {
		return
	}
	c := l.addWaiter(needLock, nil)
	for !l.tryLock() {
		l.proc.ground.Await(context.Background(), 0, c.wake)
	}
	l.removeWaiter(c, true)
}

// poke leaves a wake-up in a channel of capacity 1, unless one is there already.
func poke(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
