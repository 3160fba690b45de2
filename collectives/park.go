package collectives

import (
	"sync/atomic"
	"time"
)

// parking lets a caller sleep in Go's scheduler instead of on the group's futex, when no other process can wake it. A thread that
// sleeps in a system call keeps its P until the runtime takes it back, and meanwhile the goroutines of the transport may not run.
type parking struct {
	taken atomic.Bool // set by the single waiter that can park
	wakes chan struct{}
	timer *time.Timer
}

// park is Sleep for a group in which no member shares memory with this rank. It reports false if the caller must use the futex.
func (wk *waker) park(d time.Duration, check func() bool) bool {
	p := &wk.parking
	if wk.mem != (machine{}) || len(wk.cur.Load().locals) > 0 || !p.taken.CompareAndSwap(false, true) {
		return false
	}
	defer p.taken.Store(false)
	wk.retryDelay.Store(0)
	if check() {
		return true
	}
	d = wk.limitSleep(d)
	if d < time.Millisecond && wk.retryDelay.Load() == int64(d) {
		return false // a poll of a CUDA event is due, and Go's timers take a millisecond in an idle process
	}
	if p.timer == nil {
		p.timer = time.NewTimer(d)
	}
	p.timer.Reset(d)
	select {
	case <-p.wakes:
		p.timer.Stop()
	case <-p.timer.C:
	}
	return true
}

func (p *parking) wake() {
	if p.taken.Load() {
		select {
		case p.wakes <- struct{}{}:
		default:
		}
	}
}

// notify wakes parked and futex waiters, after an event from another host.
func (wk *waker) notify() {
	wk.parking.wake()
	wk.wakeWaiters()
}
