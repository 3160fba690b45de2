package pg

import (
	"runtime"
	"time"

	"github.com/serry-project/serry/fault"
)

// Idle implements agent.Host. 10 ms after an operation those who retain it are told; versions that every member has left
// behind, and groups that every member has closed, are forgotten; what a link had no room for about messages is
// said again.
func (h worldHost) Idle(now time.Duration) (next time.Duration) {
	w := h.World
	if w.Group == nil {
		return 0
	}
	if w.ackTimer.due(now) {
		for _, g := range w.allGroups() {
			if !g.quitting.departed && g.comm.Tell() && g.comm.Untold() { // a link was full
				w.ackTimer.restart(now)
			}
		}
		w.tidyTimer.ensure(now)
	}
	if w.tidyTimer.due(now) {
		more := w.tidy()
		if more {
			w.tidyTimer.restart(now)
		}
	}
	if w.retryTimer.due(now) {
		for _, g := range w.allGroups() {
			g.p2p.Retry()
		}
		w.retryTimer.restartIfRequested(now)
	}
	if w.unmap.due(now) {
		w.tidy()
		w.ground.Go(runtime.GC)
	}
	for _, t := range []time.Duration{w.ackTimer.next(), w.tidyTimer.next(), w.retryTimer.next(), w.unmap.next()} {
		if t != 0 && (next == 0 || t < next) {
			next = t
		}
	}
	return next
}

// tidy forgets what nobody needs any more, and says whether something is kept.
func (w *World) tidy() (more bool) {
	for _, g := range w.allGroups() {
		switch {
		case !g.closedHere.Load():
			g.releaseOldEpochs()
			more = g.comm.Tidy() || more
		case !g.canFree():
			more = true
		case !g.detachMemory():
			more = true // a caller is in it
		default:
			w.mu.Lock()
			w.groups.remove(g.id)
			w.mu.Unlock()
			w.routes.Remove(g.id)
			g.releaseGPUsLater()
			g.comm.Release(!g.quitting.departed)
			g.track.Close()
			w.agent.Step(fault.Dropped{Group: g.id})
		}
	}
	return more
}

// unused reports whether the other members need nothing more of a group that is closed here.
func (g *Group) canFree() bool {
	if g.quitting.here.Load() && g.comm.Current().Fail == "" {
		return g.advanceQuit()
	}
	return g.comm.Finished() && (g.closedByAll.Load() || g.comm.Current().Fail != "" && g.comm.Quit())
}

// hide has the calls of a closed group touch its memory no more, which is given back next.
func (g *Group) detachMemory() bool {
	if !g.lock.tryLock() {
		return false
	}
	defer g.release()
	g.p2p.Exclusive(g.comm.Hide)
	return true
}

// finished tells the loop that an operation is complete, if others wait for that.
func (g *Group) requestAck() {
	if g.comm.Remote() && g.w.ackTimer.request() {
		g.w.ground.Post()
	}
}
