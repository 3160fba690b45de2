package pg

import (
	"runtime"
	"time"

	"github.com/serry-project/serry/fault"
)

// housekeeper does the work that no caller waits for: it acknowledges operations to other hosts, resends frames that met a full link,
// and frees old versions and closed groups. Each of these has a timer that runs only while there is something to do, so an idle process
// does not wake up for them.
//
// It belongs to the event loop. Other goroutines only request timers.
type housekeeper struct {
	proc   *process
	groups *groupDirectory
	router *router
	names  *registry

	ackTimer   ackTimer
	tidyTimer  tidyTimer
	retryTimer retryTimer
	unmapTimer unmapTimer
}

// run does the work of the timers that are due, and returns the next deadline, or 0.
func (k *housekeeper) run(now time.Duration) (next time.Duration) {
	if k.ackTimer.due(now) {
		k.acknowledge(now)
		k.tidyTimer.ensure(now)
	}
	if k.tidyTimer.due(now) {
		more := k.tidy()
		if more {
			k.tidyTimer.restart(now)
		}
	}
	if k.retryTimer.due(now) {
		for _, g := range k.groups.all() {
			g.messages.box.Retry()
		}
		k.names.flush()
		k.retryTimer.restartIfRequested(now)
	}
	if k.unmapTimer.due(now) {
		k.tidy()
		k.proc.ground.Go(runtime.GC)
	}
	k.proc.lanes.watch(now)
	for _, t := range []time.Duration{
		k.ackTimer.next(), k.tidyTimer.next(), k.retryTimer.next(), k.unmapTimer.next(), k.proc.lanes.timer.next(),
	} {
		if t != 0 && (next == 0 || t < next) {
			next = t
		}
	}
	return next
}

// acknowledge takes one turn of a round of acknowledgements. A group that has finished its round waits until all have.
func (k *housekeeper) acknowledge(now time.Duration) {
	t := &k.ackTimer
	if t.turn == 0 {
		t.round++
		t.more = false
	}
	unfinished := false
	for _, g := range k.groups.all() {
		if g.ackRound == t.round || g.quitting.departed.Load() {
			continue
		}
		goesOn, more := g.comm.Acknowledge()
		if !goesOn {
			g.ackRound = t.round
		}
		unfinished, t.more = unfinished || goesOn, t.more || more
	}
	t.afterTurn(now, unfinished)
}

// requestRetry asks the event loop to resend the frames that met a full link.
func (k *housekeeper) requestRetry() {
	if k.retryTimer.request() {
		k.proc.ground.Post()
	}
}

// tidy frees the versions and closed groups that no member needs any more, and reports whether anything is left to free later.
func (k *housekeeper) tidy() (more bool) {
	for _, g := range k.groups.all() {
		switch {
		case !g.closedHere.Load():
			g.releaseOldEpochs()
			more = g.comm.Tidy() || more
		case !g.canFree():
			more = true
		case !g.detachMemory():
			more = true // a caller holds the progress lock
		default:
			k.groups.remove(g.id)
			k.router.remove(g.id)
			k.proc.lanes.remove(g, ErrClosed)
			g.releaseGPUsLater()
			g.comm.Release(!g.quitting.departed.Load())
			g.track.Close()
			k.proc.agent.Step(fault.Dropped{Group: g.id})
		}
	}
	return more
}

// canFree reports whether the other members need nothing more of a group that this process has closed. It also sends them
// what they still need to know of the close.
func (g *Group) canFree() bool {
	if g.quitting.here.Load() && g.comm.Current().Fail == "" {
		return g.quitting.advance()
	}
	return g.comm.Finished() && (g.closedByAll.Load() || g.comm.Current().Fail != "" && g.comm.Quit())
}

// detachMemory makes later calls on a closed group stay away from its memory, which is about to be freed. It fails if the progress lock
// is held.
func (g *Group) detachMemory() bool {
	return g.driver.ifIdle(func() { g.messages.box.Exclusive(g.comm.Hide) })
}
