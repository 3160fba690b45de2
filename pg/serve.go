package pg

import (
	"cmp"
	"context"
	"time"

	"github.com/serry-project/serry/collectives"
)

// Publishing an exchange may not be enough for the peers. Between hosts they also need this rank's credits,
// relayed rows and completion hop, and between GPUs its hop. To serve an exchange is to do all of that, without
// deciding it or calling Take. Who serves depends on the callbacks that have to run:
//
//   - Any driver serves a plain Pair, and so does the group's progress goroutine.
//   - The callbacks of package ep need its lock, so only an attendant serves its exchanges. That is a caller
//     that waits for a Pair of the group, or package ep itself (epPort.Attend).
//
// A rank has not arrived at an exchange that needs serving and has nobody to serve it.

// needsAttendant reports whether serving the pair may run callbacks of package ep.
func (p *Pair) needsAttendant() bool { return p.single || p.w.waitsFor().Fetches() }

// unserved reports whether the current half is published, and the peers need further steps of it.
func (p *Pair) unserved() bool {
	o := p.w.waitsFor()
	return o.Published() && !o.Served()
}

// servePairs gives one step to the oldest combine that is not served, and reports whether anything changed.
// Exchanges are served in order, so that the oldest one has the links to itself.
func (p *pipeline) servePairs(attendant bool) (moved bool) {
	for _, w := range p.queue.all() {
		if w.pair == nil || !w.pair.combining || !w.op.Published() {
			return false
		}
		if !attendant && w.pair.needsAttendant() {
			return false
		}
		moved = w.pair.onStatus(&w.op, p.comm.Serve(&w.op))
		if moved || !w.op.Served() {
			return moved
		}
	}
	return false
}

// needsWorker reports whether the group's progress goroutine has anything to do.
func (p *pipeline) needsWorker() bool {
	for _, w := range p.queue.all() {
		if w.pair == nil || !w.pair.needsAttendant() && w.pair.unserved() {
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
	behindPair := false // such an operation cannot advance before the program has called Combined
	for _, w := range p.queue.all() {
		whole, combine := behindPair && p.attendants == 0, false
		if w.pair != nil {
			whole, combine = w.pair.needsCall(p.attendants > 0)
			behindPair = true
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

// needsCall reports for which halves of the pair the peers need a further call from the program.
func (p *Pair) needsCall(attended bool) (dispatch, combine bool) {
	stuck := !attended && p.needsAttendant() && p.unserved()
	if p.w.phase() == 0 {
		return stuck, !p.single
	}
	return false, stuck || !p.w.op.Published()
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
	moved = d.pipe.servePairs(true) || moved
	if d.pipe.queue.empty() {
		return moved, false
	}
	head, lost := d.pipe.queue.head(), d.pipe.losses.hasPending()
	due := head.op.Served() && (complete || head.pair.leftForLong())
	if lost || due {
		moved = head.pair.step(&head.op, true) || moved
	}
	return moved, d.watchUnserved() || lost
}

// completeAfter is how long a served exchange is left for the program to complete. A peer that leaves the world, or
// quits the group, waits for that.
const completeAfter = 500 * time.Millisecond

// leftForLong reports whether completeAfter has passed since its first call for this exchange.
func (p *Pair) leftForLong() bool {
	now := p.d.proc.ground.Now()
	p.servedAt = cmp.Or(p.servedAt, now)
	return now-p.servedAt >= completeAfter
}

// watchUnserved reports whether a pair is not served yet. It starts that pair's timeout only when all ranks
// have published. A peer may be as late as it likes while no caller waits, but its data must not stop halfway.
func (d *driver) watchUnserved() bool {
	for _, w := range d.pipe.queue.all() {
		if w.pair != nil && w.pair.unserved() {
			if w.waitsFor().AllArrived() {
				d.waiting.reportOverdue(d.proc.ground.Now(), w)
			}
			return true
		}
	}
	return false
}

// Outcome reports whether an exchange has ended, so that Combined will not wait, and returns its error.
func (p epPort) Outcome(x *Pair) (ended bool, err error) {
	if !x.w.done.Load() {
		return false, nil
	}
	return true, x.w.err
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

// InBackground runs f on a goroutine. A panic in it ends the world.
func (p epPort) InBackground(f func()) {
	p.g.proc.ground.Go(func() {
		defer p.g.proc.guard()
		f()
	})
}

// Abandon ends the exchanges of an aborted group in this process, so that nothing touches their memory any more.
func (p epPort) Abandon() { _, _ = p.g.driver.abandon(context.Background()) }

// await steps one half of the pair until done returns true, and serves the other exchanges meanwhile.
func (p *Pair) await(ctx context.Context, o *collectives.Op, done func() bool) error {
	d := p.d
	d.pipe.attend(1)
	defer d.pipe.attend(-1)
	return d.stepAndRelock(ctx, func() bool {
		if o.Provisional {
			return p.step(o, true) || d.pipe.servePairs(true)
		}
		moved := p.step(o, d.pipe.queue.isHead(p.w)) // operations that were issued before the pair complete first
		return done() || d.sibling.step() || moved
	}, done, p.w)
}
