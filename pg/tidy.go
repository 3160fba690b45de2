package pg

import (
	"runtime"
	"time"

	"github.com/serry-project/serry/fault"
)

// Idle implements agent.Host. It does the work of the timers that are due, and returns the next deadline, or 0.
func (h worldHost) Idle(now time.Duration) (next time.Duration) {
	w := h.World
	if w.Group == nil {
		return 0
	}
	if w.ackTimer.due(now) {
		for _, g := range w.groups.all() {
			if !g.quitting.departed.Load() && g.comm.Tell() && g.comm.Untold() { // a link was full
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
		for _, g := range w.groups.all() {
			g.messages.box.Retry()
		}
		w.retryTimer.restartIfRequested(now)
	}
	if w.unmap.due(now) {
		w.tidy()
		w.proc.ground.Go(runtime.GC)
	}
	for _, t := range []time.Duration{w.ackTimer.next(), w.tidyTimer.next(), w.retryTimer.next(), w.unmap.next()} {
		if t != 0 && (next == 0 || t < next) {
			next = t
		}
	}
	return next
}

// tidy frees the versions and closed groups that no member needs any more, and reports whether anything is left to free later.
func (w *World) tidy() (more bool) {
	for _, g := range w.groups.all() {
		switch {
		case !g.closedHere.Load():
			g.releaseOldEpochs()
			more = g.comm.Tidy() || more
		case !g.canFree():
			more = true
		case !g.detachMemory():
			more = true // a caller holds the progress lock
		default:
			w.groups.remove(g.id)
			w.router.remove(g.id)
			g.releaseGPUsLater()
			g.comm.Release(!g.quitting.departed.Load())
			g.track.Close()
			w.proc.agent.Step(fault.Dropped{Group: g.id})
		}
	}
	return more
}

// canFree reports whether the other members need nothing more of a group that this process has closed.
func (g *Group) canFree() bool {
	if g.quitting.here.Load() && g.comm.Current().Fail == "" {
		return g.quitting.advance()
	}
	return g.comm.Finished() && (g.closedByAll.Load() || g.comm.Current().Fail != "" && g.comm.Quit())
}

// detachMemory makes later calls on a closed group stay away from its memory, which is about to be freed. It fails if the progress lock
// is held.
func (g *Group) detachMemory() bool {
	if !g.driver.lock.tryLock() {
		return false
	}
	defer g.driver.release()
	g.messages.box.Exclusive(g.comm.Hide)
	return true
}
