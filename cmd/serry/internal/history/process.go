package history

import "slices"

// checkProcess checks the promises that concern one history alone, and collects its returns for the comparisons.
func (c *Checker) checkProcess(p int) {
	x, l := &c.run.Procs[p], &c.lives[p]
	alive := x.Killed == 0 && !x.Abandoned && l.ended == 0
	if l.from == 0 {
		if alive && c.run.Live {
			c.violate("P8", nil, "rank %d: a process was started and never let in", x.Slot)
		}
	}
	epoch, boundary := l.from, uint64(0)
	busy := int64(0) // when the program last called an operation or returned from one
	fault := c.lastFault()
	// since is the time of the last fault or of the join. again is when the process first completed an operation of the world that it
	// called after the last fault.
	since, again := fault, int64(0)
	c.open = c.open[:0]
	for i := range x.Events {
		e, ref := &x.Events[i], Ref{p, i}
		switch e.Kind {
		case Joined:
			boundary = uint64(e.N)
			since = max(since, e.Time)
		case View:
			epoch = e.Epoch
		case Issue:
			c.open = append(c.open, pendingCall{e.Group, e.Call, boundary, e.Time, ref})
			busy = e.Time
		case Return:
			o := c.takePending(ref)
			if o == nil {
				c.violate("P5", []Ref{ref}, "%s: %v %s returns twice, or was not called", c.who(p), e.Op, place(e))
				continue
			}
			c.checkTime(ref, o, max(busy, o.at))
			busy = e.Time
			v := e.Epoch
			if v == 0 {
				v = epoch
			}
			c.rets = append(c.rets, ret{e.Group, e.Call, v, ref, o.at})
			switch e.Outcome {
			case OK:
				c.checkSuccess(ref, o)
				if again == 0 && e.Group == c.run.World && e.Op.ordered() && o.at > fault {
					again = e.Time
				}
				if e.Op == Boundary {
					boundary = uint64(e.N)
				}
			case Other:
				c.violate("P5", []Ref{ref}, "%s: %v %s ends with what is no promised outcome: %s", c.who(p), e.Op, place(e), e.Why)
			case NoQuorum:
				c.checkMinority(ref)
			}
		case Ended:
			switch e.Outcome {
			case NoQuorum:
				c.checkMinority(ref)
			case Other, AllGone:
				c.violate("P10", []Ref{ref}, "%s ends: %v: %s", c.who(p), e.Outcome, e.Why)
			}
		}
	}
	if alive || l.left {
		for _, o := range c.open {
			e := c.event(o.ref)
			c.violate("P5", []Ref{o.ref}, "%s: %v %s never returns", c.who(p), e.Op, place(e))
		}
	}
	switch {
	case !alive || !c.run.Live || l.from == 0 || l.to != 0:
	case again == 0:
		c.violate("P10", nil, "%s has completed nothing of the world since the last fault", c.who(p))
	case c.run.Detect != 0 && again-since > c.recoveryLimit(p, since, again):
		c.violate("P10", nil, "%s goes on %d ms after the last fault, at most %d were promised", c.who(p), (again-since)/1e6, c.recoveryLimit(p, since, again)/1e6)
	}
	c.checkEnd(p)
}

// checkEnd checks that a process ends in time once it is evicted or cannot reach a quorum (P4, P7).
func (c *Checker) checkEnd(p int) {
	x, l := &c.run.Procs[p], &c.lives[p]
	if l.from == 0 || x.Abandoned || c.run.Detect == 0 {
		return
	}
	end := c.run.End // the end of this process's history
	if l.ended != 0 {
		end = l.endedAt
	} else if x.Killed != 0 {
		end = x.Killed
	}
	late := func(from, to int64) (int64, bool) {
		b := c.recoveryLimit(p, from, to)
		return b / 1e6, to-from > b
	}
	if l.to != 0 && !l.left {
		if b, bad := late(l.lostAt, end); bad {
			c.violate("P4", nil, "%s was excluded in epoch %d and goes on for %d ms, at most %d were promised", c.who(p), l.to, (end-l.lostAt)/1e6, b)
		}
	}
	for i := range c.run.Faults {
		d := &c.run.Faults[i]
		if d.What != Alone || d.Proc != p {
			continue
		}
		to := end
		if d.Until != 0 {
			to = min(to, d.Until)
		}
		if b, bad := late(d.Time, to); bad {
			c.violate("P7", nil, "%s has no quorum in its reach and goes on for %d ms, at most %d were promised", c.who(p), (to-d.Time)/1e6, b)
		}
	}
}

// recoveryLimit returns how long process p may take to react to the last fault. Several faults are detected concurrently, so the limit is
// one view change, another that was already running, and one deadline. Time between from and to in which p was stopped is added.
func (c *Checker) recoveryLimit(p int, from, to int64) int64 {
	bound := 2*c.run.Detect + c.run.Deadline
	for i := range c.run.Faults {
		if d := &c.run.Faults[i]; d.Proc == p && d.What == Stop {
			until := d.Until
			if until == 0 {
				until = to
			}
			bound += max(0, min(until, to)-max(d.Time, from))
		}
	}
	return bound
}

// lastFault returns when the last fault ended. A clean departure is not a fault, because the others may have finished by then. A process
// that ends without a quorum is one, because the others lose it.
func (c *Checker) lastFault() (at int64) {
	for i := range c.run.Faults {
		if d := &c.run.Faults[i]; d.What.disturbs() {
			at = max(at, d.Time, d.Until)
		}
	}
	for i := range c.lives {
		if l := &c.lives[i]; l.ended == NoQuorum {
			at = max(at, l.endedAt)
		}
	}
	return at
}

// disturbs reports whether the fault interferes with the process, unlike a request to leave or a consequence of other faults.
func (d FaultKind) disturbs() bool {
	return !slices.Contains([]FaultKind{Leave, Minority, Alone, Clash}, d)
}

// takePending removes the call that a Return event ends from c.open, and returns it, or nil. The result is valid until c.open changes.
func (c *Checker) takePending(ref Ref) *pendingCall {
	e := c.event(ref)
	for i := range c.open {
		if o := &c.open[i]; o.group == e.Group && o.call == e.Call && c.event(o.ref).Op == e.Op {
			last := len(c.open) - 1
			c.open[i], c.open[last] = c.open[last], c.open[i]
			o = &c.open[last]
			c.open = c.open[:last]
			return o
		}
	}
	return nil
}

// checkTime checks that a call returned in time (P5). The time counts from when the program began to wait for it.
func (c *Checker) checkTime(ref Ref, o *pendingCall, from int64) {
	r, e := c.run, c.event(ref)
	if r.Detect == 0 || e.Time-from <= r.Detect+r.Deadline {
		return
	}
	if took, bound := e.Time-from, c.bound(ref.Proc, from, e.Time); took > bound {
		c.violate("P5", []Ref{o.ref, ref}, "%s: %v %s takes %d ms, at most %d were promised", c.who(ref.Proc), e.Op, place(e), took/1e6, bound/1e6)
	}
}

// bound returns how long a process may wait for the others between two times: (f+1) x Detect + Deadline, where f is the number of faults
// that may have delayed it. A fault that is noticed only by a timeout adds a Deadline.
func (c *Checker) bound(p int, from, to int64) int64 {
	r := c.run
	bound := r.Detect + r.Deadline
	for i := range r.Faults {
		d := &r.Faults[i]
		until := d.Until
		if until == 0 {
			until = d.Time
		}
		if d.What == Minority || d.What == Alone || d.Time > to || until < from-r.Detect {
			continue
		}
		bound += r.Detect
		if d.What == Kill || d.What == Leave {
			continue
		}
		bound += r.Deadline
		if d.Proc == p { // the process could not return during its own fault
			bound += max(0, min(until, to)-max(d.Time, from))
		}
	}
	for i := range c.lives { // a process that ends without a quorum is one more loss for the others
		if l := &c.lives[i]; l.ended == NoQuorum && l.endedAt <= to && l.endedAt >= from-r.Detect {
			bound += r.Detect
		}
	}
	return bound
}

// groupSurvives reports whether a group still has members in the view of an epoch.
func (c *Checker) groupSurvives(group, epoch uint64) bool {
	v, m := c.find(epoch), c.made[group]
	return v == nil || v.set.And(m) != (Set{})
}

// checkSuccess checks what must hold for every successful result, also that of a process which is lost later.
func (c *Checker) checkSuccess(ref Ref, o *pendingCall) {
	e, p := c.event(ref), ref.Proc
	x, l := &c.run.Procs[p], &c.lives[p]
	if l.to != 0 && !l.left && o.at > l.lostAt && !e.Op.Local() && e.Op != Boundary && e.Op != Resume && !c.run.Frames && c.groupSurvives(e.Group, l.to) {
		c.violate("P4", []Ref{o.ref, ref}, "%s: %v %s succeeds, called after the rank was excluded (epoch %d)", c.who(p), e.Op, place(e), l.to)
	}
	if c.run.Want != nil {
		if want, ok := c.run.Want(x.Slot, e); ok && want != e.Sum {
			c.violate("P2", []Ref{ref}, "%s: %v %s of ranks %s gives %x, the contributors give %x", c.who(p), e.Op, place(e), text(e.Set), e.Sum, want)
		}
	}
	if !e.Op.ordered() {
		return
	}
	if !e.Set.Has(x.Slot) {
		c.violate("P1", []Ref{ref}, "%s: %v %s succeeds with ranks %s, without this one", c.who(p), e.Op, place(e), text(e.Set))
	}
	if v := c.find(e.Epoch); v != nil && !v.set.Empty() {
		want := v.set
		if m, ok := c.made[e.Group]; ok {
			want = want.And(m)
		}
		if want != e.Set {
			c.violate("P1", []Ref{ref, v.ref}, "%s: %v %s of epoch %d has ranks %s, the view has %s", c.who(p), e.Op, place(e), e.Epoch, text(e.Set), text(want))
		}
	}
	for _, q := range c.joins {
		n := c.run.Procs[q]
		if q != p && uint64(c.boundary(q)) > o.boundary && e.Epoch >= c.lives[q].from && e.Set.Has(n.Slot) {
			c.violate("P3", []Ref{o.ref, ref}, "%s: %v %s was called before Boundary %d and is of epoch %d, in which rank %d came in there",
				c.who(p), e.Op, place(e), c.boundary(q), e.Epoch, n.Slot)
		}
	}
}

// boundary returns the number of the Boundary at which a process joined.
func (c *Checker) boundary(p int) uint32 {
	for i := range c.run.Procs[p].Events {
		if e := &c.run.Procs[p].Events[i]; e.Kind == Joined {
			return e.N
		}
	}
	return 0
}

// checkMinority checks that a process had a reason to report NoQuorum. An evicted process must report its eviction instead (P4), and one
// that can reach a quorum must continue (P10).
func (c *Checker) checkMinority(ref Ref) {
	l := &c.lives[ref.Proc]
	switch {
	case l.minority:
	case l.to != 0:
		c.violate("P4", []Ref{ref}, "%s was excluded in epoch %d, was not cut off, and is told of no quorum instead: %s", c.who(ref.Proc), l.to, c.event(ref).Why)
	default:
		c.violate("P10", []Ref{ref}, "%s ends without a quorum, and it was not cut off: %s", c.who(ref.Proc), c.event(ref).Why)
	}
}
