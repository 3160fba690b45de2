package pg

import (
	"cmp"
	"context"
	"time"
)

// Publishing an exchange may not be enough for the peers. Between hosts they also need this rank's credits,
// relayed rows and completion hop, and between GPUs its hop. To serve an exchange is to do all of that, without
// deciding it or calling Take. Who serves depends on the callbacks that have to run:
//
//   - Any driver serves a plain Pair, and so does the group's progress goroutine.
//   - The callbacks of package ep need its lock, so only an attendant serves its exchanges. That is a caller
//     that waits for an exchange of the group, or package ep itself (epPort.Attend).
//
// A rank has not arrived at an exchange that needs serving and has nobody to serve it.

// needsAttendant reports whether serving the exchange may run callbacks of package ep.
func (e *exchange) needsAttendant() bool { return e.attended || e.current.Fetches() }

// unserved reports whether the current phase is published, and the peers need further steps of it.
func (e *exchange) unserved() bool { return e.current.Published() && !e.current.Served() }

// serveExchanges gives one step to the oldest exchange that is not served, and reports whether anything changed.
// Exchanges are served in order, so that the oldest one has the links to itself.
func (p *pipeline) serveExchanges(attendant bool) (moved bool) {
	for _, w := range p.queue.all() {
		if w.exchange == nil || !w.exchange.final() || !w.op.Published() {
			return false
		}
		if !attendant && w.exchange.needsAttendant() {
			return false
		}
		moved = w.exchange.onStatus(p.comm.Serve(&w.op))
		if moved || !w.op.Served() {
			return moved
		}
	}
	return false
}

// needsWorker reports whether the group's progress goroutine has anything to do.
func (p *pipeline) needsWorker() bool {
	for _, w := range p.queue.all() {
		if w.exchange == nil || !w.exchange.needsAttendant() && w.exchange.unserved() {
			return true
		}
	}
	return false
}

// arrival says for which operations the peers need a further call from this rank's program. 0 means none.
type arrival struct {
	combine uint64 // the first pair whose combine needs one
	whole   uint64 // the first dispatch, or other operation, that needs one
}

// publishArrival tells the protocol and `serry status` which operations need a further call.
func (p *pipeline) publishArrival() {
	a := arrival{whole: p.gaveUpAt}
	behindExchange := false // such an operation cannot advance before the program has completed the exchange
	for _, w := range p.queue.all() {
		whole, combine := behindExchange && p.attendants == 0, false
		if w.exchange != nil {
			whole, combine = w.exchange.needsCall(p.attendants > 0)
			behindExchange = true
		}
		if whole && a.whole == 0 {
			a.whole = w.op.Seq
		}
		if combine && a.combine == 0 {
			a.combine = w.op.Seq
		}
	}
	if a != p.arrival {
		p.arrival = a
		p.comm.Owe(a.combine)
		p.comm.Withhold(a.whole)
	}
}

// needsCall reports for which phases of the exchange the peers need a further call from the program.
func (e *exchange) needsCall(attendant bool) (first, second bool) {
	stuck := !attendant && e.needsAttendant() && e.unserved()
	if e.current.Phase == 0 {
		return stuck, !e.final()
	}
	return false, stuck || !e.current.Published()
}

// attend adds delta to the number of attendants.
func (p *pipeline) attend(delta int) {
	p.attendants += delta
	p.publishArrival()
}

// Attend says whether package ep serves the group's exchanges without a further call from the program.
// Calls with true and false must alternate.
func (p epPort) Attend(on bool) {
	d := &p.g.driver
	d.lock.reacquire()
	defer d.release()
	if on {
		d.pipe.attend(1)
	} else {
		d.pipe.attend(-1)
	}
}

// Serve advances the group's exchanges by one step, without waiting. more means that peers need further steps.
// It also tries to complete the oldest exchange if complete is set, if a loss keeps later ones from starting, or
// after completeAfter.
func (p epPort) Serve(complete bool) (moved, more bool) {
	d := &p.g.driver
	if !d.lock.tryLockFair() {
		return false, true
	}
	defer d.release()
	moved = d.pipe.advance()
	moved = d.pipe.serveExchanges(true) || moved
	if d.pipe.queue.empty() {
		return moved, false
	}
	head, lost := d.pipe.queue.head(), d.pipe.losses.hasPending()
	due := head.op.Served() && (complete || head.exchange.leftForLong())
	if lost || due {
		moved = head.exchange.step(true) || moved
	}
	return moved, d.watchUnserved() || lost
}

// completeAfter is how long a served exchange is left for the program to complete. A peer that leaves the world, or
// quits the group, waits for that.
const completeAfter = 500 * time.Millisecond

// leftForLong reports whether completeAfter has passed since its first call for this exchange.
func (e *exchange) leftForLong() bool {
	now := e.w.d.proc.ground.Now()
	e.servedAt = cmp.Or(e.servedAt, now)
	return now-e.servedAt >= completeAfter
}

// watchUnserved reports whether an exchange is not served yet. It starts its timeout only when all ranks
// have published. A peer may be as late as it likes while no caller waits, but its data must not stop halfway.
func (d *driver) watchUnserved() bool {
	for _, w := range d.pipe.queue.all() {
		if w.exchange != nil && w.exchange.unserved() {
			if w.waitsFor().AllArrived() {
				d.waiting.reportOverdue(d.proc.ground.Now(), w)
			}
			return true
		}
	}
	return false
}

// Outcome reports whether an exchange has ended, so that Wait will not block, and returns its error.
func (p epPort) Outcome(w *Work) (ended bool, err error) {
	if !w.done.Load() {
		return false, nil
	}
	return true, w.err
}

// CanStart reports whether Start would neither wait nor fail the group, and whether that may change. After a
// loss, it is false until the exchanges up to the cut are complete.
func (p epPort) CanStart() (now, later bool) {
	d := &p.g.driver
	d.lock.reacquire()
	defer d.release()
	err := d.pipe.applyEpochs()
	switch {
	case err != nil || d.comm.Failed() || d.aborted.Load() != nil:
		return false, false
	case d.pipe.losses.hasPending():
		return d.pipe.queue.empty(), true
	}
	return d.comm.Reusable(d.pipe.queue.lastSeq()+1, d.pipe.losses.newest()), true
}

// WhileWaiting sets a function that a caller runs between its steps while it waits for an exchange of the
// group. Its results are those of Serve. It must not use this group.
func (p epPort) WhileWaiting(serve func() (moved, more bool)) { p.g.driver.sibling.serve = serve }

// BeforeAdmission sets a function that a Boundary calls before it checks that the group has no step in flight.
func (p epPort) BeforeAdmission(finish func(context.Context)) { p.g.driver.beforeDrain.Store(&finish) }

// sibling is the other private group of an ep.Buffer, which a waiting caller must serve too.
type sibling struct {
	serve func() (moved, more bool)
	more  bool // it needs further steps, and its frames do not wake this group's driver
}

func (s *sibling) step() (moved bool) {
	if s.serve != nil {
		moved, s.more = s.serve()
	}
	return moved
}

// servePoll is the longest sleep between two steps of an operation for which no caller waits.
const servePoll = time.Millisecond

// Sleep waits briefly for a change in the group, unless check returns true (collectives.Comm.Sleep).
func (p epPort) Sleep(check func() bool) {
	p.g.proc.mesh.Expect()
	p.g.comm.Sleep(servePoll, check)
}

// Remote reports whether the group has a member on another host.
func (p epPort) Remote() bool { return p.g.comm.Remote() }

// CanSpin reports whether each rank of this host can have a core of its own.
func (p epPort) CanSpin() bool { return p.g.proc.canSpin() }

// InBackground runs f on a goroutine. A panic in it ends the world.
func (p epPort) InBackground(f func()) {
	p.g.proc.ground.Go(func() {
		defer p.g.proc.guard()
		f()
	})
}

// Abandon ends the exchanges of an aborted group in this process, so that nothing touches their memory any more.
func (p epPort) Abandon() { _, _ = p.g.driver.abandon(context.Background()) }
