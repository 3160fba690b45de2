package collectives

import (
	"sync/atomic"
	"time"
)

// parking lets a caller sleep in Go's scheduler instead of on the group's futex, when no other process can wake it. A thread that sleeps in
// a system call occupies one of the scheduler's processors until the runtime takes it away. Meanwhile the transport's goroutines might not
// run.
type parking struct {
	taken atomic.Bool // only one waiter can park at a time, and sets this while it does
	wakes chan struct{}
	timer *time.Timer
}

// park implements Sleep for a group without local members. It returns false if the caller must sleep on the futex instead.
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
		return false // the sleep is short, to poll a CUDA event, and Go's timers need at least a millisecond in an idle process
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

// notify wakes this rank's waiters after an event from another host, whether they are parked or sleep on the futex.
func (wk *waker) notify() {
	wk.parking.wake()
	m, selective := wk.mem.(selectiveMemory)
	if !selective {
		wk.wakeWaiters()
	} else if wk.asleep.Load() && wk.asleep.Swap(false) {
		wk.gen.Add(1)
		m.WakeBits(wk.gen, wk.bit())
	}
}

// bit tells this rank's waiters from those of up to 31 neighbours.
func (wk *waker) bit() uint32 { return 1 << (wk.cfg.Rank % 32) }
