package pg

import (
	"slices"
	"sync"
	"sync/atomic"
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
	state          atomic.Int32 // bit 0: the lock is held. The higher bits count the waiters with needLock
	numWaiters     atomic.Int32
	numPairWaiters atomic.Int32 // with needPair
	asleep         atomic.Bool  // the holder sleeps, or is about to

	mu      sync.Mutex
	waiters []*waiter // oldest first
	free    []*waiter // for reuse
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

// unlock frees the lock, and wakes no waiter. Callers use Group.release, which does.
func (l *progressLock) unlock() { l.state.Add(-1) }

// inUse reports whether the lock is held, or a waiter has needLock.
func (l *progressLock) inUse() bool { return l.state.Load() != 0 }

func (l *progressLock) hasWaiters() bool       { return l.numWaiters.Load() > 0 }
func (l *progressLock) hasUrgentWaiters() bool { return l.state.Load() > 1 }
func (l *progressLock) hasPairWaiters() bool   { return l.numPairWaiters.Load() > 0 }

// setHolderAsleep tells new waiters whether they must wake the holder. The holder sets it before its last check for waiters, and a
// waiter reads it after addWaiter, so at least one of them sees the other.
func (l *progressLock) setHolderAsleep(asleep bool) { l.asleep.Store(asleep) }

func (l *progressLock) holderAsleep() bool { return l.asleep.Load() }

// addWaiter queues a waiter. The caller must pass it to removeWaiter later.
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

// makeUrgent changes a waiter's need to needLock, and wakes the waiter.
func (l *progressLock) makeUrgent(c *waiter) {
	l.mu.Lock()
	l.count(c.need, -1)
	c.need = needLock
	l.count(c.need, 1)
	poke(c.wake)
	l.mu.Unlock()
}

// removeWaiter takes a waiter out of the queue, and discards its pending wake-up. c must not be used afterwards.
func (l *progressLock) removeWaiter(c *waiter) {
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

// poke leaves a wake-up in a channel of capacity 1, unless one is there already.
func poke(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
