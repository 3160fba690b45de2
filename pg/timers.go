package pg

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
)

const (
	tidyEvery  = 250 * time.Millisecond
	retryEvery = time.Millisecond
)

// loopTimer is a deadline that the event loop polls in housekeeper.run. It belongs to the loop.
type loopTimer struct {
	at time.Duration // 0: not set
}

func (t *loopTimer) set(at time.Duration) { t.at = at }
func (t *loopTimer) next() time.Duration  { return t.at }

// due reports whether the deadline has passed, and if so clears it.
func (t *loopTimer) due(now time.Duration) bool {
	if t.at == 0 || now < t.at {
		return false
	}
	t.at = 0
	return true
}

// ackTimer tells the loop when to acknowledge completed operations to other hosts, which retain their data until then. The request
// stays set while the timer runs, so only the first operation after an idle time wakes the loop.
type ackTimer struct {
	loopTimer
	delay     time.Duration // a hundredth of the heartbeat limit, so that operations share a round also where all is slow
	requested atomic.Bool
	round     uint64 // counts the rounds over all groups and their members
	turn      int    // how many turns the present round has taken; 0: none is under way
	more      bool   // a group needs another round
}

// afterTurn sets the timer for the next turn of this round, or for the next round if one is needed.
func (t *ackTimer) afterTurn(now time.Duration, unfinished bool) {
	between := t.delay / collectives.AckTurns
	if unfinished {
		t.turn++
		t.restart(now - t.delay + between)
		return
	}
	if t.more {
		t.restart(now - min(time.Duration(t.turn)*between, t.delay-between))
	}
	t.turn = 0
}

// request may be called from any goroutine. If it returns true, the caller must wake the loop.
func (t *ackTimer) request() bool { return !t.requested.Swap(true) }

func (t *ackTimer) restart(now time.Duration) {
	t.at = now + t.delay
	t.requested.Store(true)
}

// due starts the timer if that was requested, and reports whether it has fired.
func (t *ackTimer) due(now time.Duration) bool {
	if t.at == 0 && t.requested.Load() {
		t.restart(now)
	}
	fired := t.loopTimer.due(now)
	if fired {
		t.requested.Store(false)
	}
	return fired
}

// tidyTimer tells the loop when to free old epochs and closed groups. It runs only while something is left to free.
type tidyTimer struct {
	loopTimer
	quitAt time.Duration // when this rank last quit a group; 0: never
}

// ensure starts the timer unless it is running.
func (t *tidyTimer) ensure(now time.Duration) {
	if t.at == 0 {
		t.at = now + tidyEvery
	}
}

// onQuit makes the timer fire at once, because this rank has quit a group.
func (t *tidyTimer) onQuit(now time.Duration) { t.quitAt, t.at = now, now }

// restart sets the next deadline. It is near just after a quit, because other ranks may be waiting to hear of that.
func (t *tidyTimer) restart(now time.Duration) {
	interval := tidyEvery
	if t.quitAt != 0 {
		interval = min(max(now-t.quitAt, time.Millisecond), tidyEvery)
	}
	t.at = now + interval
}

// retryTimer tells the loop when to resend the control frames of sends and receives, such as credits, that met a full link.
type retryTimer struct {
	loopTimer
	requested atomic.Bool
}

// request may be called from any goroutine. If it returns true, the caller must wake the loop.
func (t *retryTimer) request() bool { return !t.requested.Swap(true) }

// restartIfRequested consumes a request, and starts the timer for it unless it is running.
func (t *retryTimer) restartIfRequested(now time.Duration) {
	requested := t.requested.Swap(false)
	if requested && t.at == 0 {
		t.at = now + retryEvery
	}
}

// due starts the timer if that was requested, and reports whether it has fired.
func (t *retryTimer) due(now time.Duration) bool {
	t.restartIfRequested(now)
	return t.loopTimer.due(now)
}
