package history

import (
	"cmp"
	"fmt"
	"slices"
)

// Checker checks histories, and reuses its memory from one to the next. Its zero value is ready to use. It is not safe for concurrent use.
type Checker struct {
	run   *Run
	bad   []Violation
	views []view
	lives []membership
	joins []int // the processes that joined at a Boundary
	made  map[uint64]Set
	rets  []ret
	open  []pendingCall

	// The arguments and the result of the last call of next, which the checks repeat often.
	nextGroup, nextEpoch, nextIs uint64
}

// view is a view that at least one process has installed, merged from all histories. Its set is empty if the histories have only its Lost
// event.
type view struct {
	epoch uint64
	set   Set
	lost  Set
	size  uint32
	at    int64 // when the first process installed it
	ref   Ref
}

// membership is the time that one process spent in the world, according to the views and the faults.
type membership struct {
	// The process is in the views of the epochs from <= e < to. from is 0 if it never joined, and to is 0 if it was never lost.
	from, to   uint64
	lostAt     int64
	ended      Outcome // how the process ended by itself, or 0
	endedAt    int64
	left       bool // it left the world cleanly
	minority   bool
	firstFault int64 // the time of the first fault that justifies its eviction, or 0

	// Scratch space of checkGroupReturns: the process's first and last call in the group, and the latest call that it has returned from.
	first, last, returned uint64
}

// ret is one process's return from one operation.
type ret struct {
	group, call uint64
	epoch       uint64 // the epoch in which the operation ran
	ref         Ref
	issuedAt    int64
}

// pendingCall is an operation that the process under check has called, and has not yet returned from.
type pendingCall struct {
	group, call, boundary uint64
	at                    int64
	ref                   Ref
}

// Check returns the violations, sorted by promise. The slice is valid until the next Check.
func (c *Checker) Check(r *Run) []Violation {
	c.run, c.bad, c.views, c.joins, c.rets = r, c.bad[:0], c.views[:0], c.joins[:0], c.rets[:0]
	c.nextGroup, c.nextEpoch, c.nextIs = 0, 0, 0
	if c.made == nil {
		c.made = map[uint64]Set{}
	}
	clear(c.made)
	c.collectViews()
	c.collectLives()
	c.checkViews()
	c.checkJoins()
	for p := range r.Procs {
		c.checkProcess(p)
	}
	c.checkOutcomes()
	c.checkOrders()
	c.checkResumes()
	c.checkMessages()
	c.checkProbation()
	c.checkSlips()
	slices.SortStableFunc(c.bad, func(a, b Violation) int {
		return cmp.Or(cmp.Compare(len(a.Property), len(b.Property)), cmp.Compare(a.Property, b.Property))
	})
	return c.bad
}

// Check checks a run with a new Checker.
func Check(r *Run) []Violation { return new(Checker).Check(r) }

func (c *Checker) violate(property string, refs []Ref, format string, a ...any) {
	c.bad = append(c.bad, Violation{property, fmt.Sprintf(format, a...), slices.Clone(refs)})
}

func (c *Checker) event(r Ref) *Event { return &c.run.Procs[r.Proc].Events[r.Index] }

// who names a process.
func (c *Checker) who(p int) string {
	x := &c.run.Procs[p]
	return fmt.Sprintf("rank %d (incarnation %d)", x.Slot, x.Inc)
}

func text(s Set) string { return fmt.Sprint(s.Slots()) }

// find returns the view of an epoch, or nil if no history has it.
func (c *Checker) find(epoch uint64) *view {
	i, ok := slices.BinarySearchFunc(c.views, epoch, func(v view, e uint64) int { return cmp.Compare(v.epoch, e) })
	if !ok {
		return nil
	}
	return &c.views[i]
}

// collectViews merges the views of all histories, and checks that they agree (P3).
func (c *Checker) collectViews() {
	for p := range c.run.Procs {
		events := c.run.Procs[p].Events
		last := uint64(0)
		for i := range events {
			e := &events[i]
			ref := Ref{p, i}
			switch e.Kind {
			case View:
				if e.Epoch <= last {
					c.violate("P3", []Ref{ref}, "%s installs the view of epoch %d after that of %d", c.who(p), e.Epoch, last)
				}
				last = e.Epoch
				c.views = append(c.views, view{epoch: e.Epoch, set: e.Set, size: e.Size, at: e.Time, ref: ref})
			case Lost:
				c.views = append(c.views, view{epoch: e.Epoch, lost: e.Set, at: e.Time, ref: ref})
			case Made:
				s, ok := c.made[e.Group]
				if !ok {
					c.made[e.Group] = e.Set
				} else if s != e.Set {
					c.violate("P9", []Ref{ref}, "%s has group %x with slots %s, others with %s", c.who(p), e.Group, text(e.Set), text(s))
				}
			}
		}
	}
	slices.SortFunc(c.views, func(a, b view) int {
		return cmp.Or(cmp.Compare(a.epoch, b.epoch), cmp.Compare(bit(a.set.Empty()), bit(b.set.Empty())), cmp.Compare(a.at, b.at))
	})
	n := 0
	for i := range c.views {
		v := &c.views[i]
		if n == 0 || c.views[n-1].epoch != v.epoch {
			c.views[n] = *v
			n++
			continue
		}
		w := &c.views[n-1]
		switch {
		case !v.set.Empty() && v.set != w.set:
			c.violate("P3", []Ref{w.ref, v.ref}, "epoch %d has two sets: %s at %s, %s at %s", v.epoch, text(w.set), c.who(w.ref.Proc), text(v.set), c.who(v.ref.Proc))
		case !v.lost.Empty() && !w.lost.Empty() && v.lost != w.lost:
			c.violate("P3", []Ref{w.ref, v.ref}, "who was lost in epoch %d differs: %s, and %s at %s", v.epoch, text(w.lost), text(v.lost), c.who(v.ref.Proc))
		}
		w.lost = w.lost.Or(v.lost)
		w.size = max(w.size, v.size)
		w.at = min(w.at, v.at)
	}
	c.views = c.views[:n]
}

func bit(b bool) int {
	if b {
		return 1
	}
	return 0
}

// collectLives finds the first and the last epoch of each process, and the faults that it suffered.
func (c *Checker) collectLives() {
	r := c.run
	c.lives = append(c.lives[:0], make([]membership, len(r.Procs))...)
	for p := range r.Procs {
		l, x := &c.lives[p], &r.Procs[p]
		for i := range x.Events {
			switch e := &x.Events[i]; e.Kind {
			case Joined:
				l.from = e.Epoch
				if e.N > 0 {
					c.joins = append(c.joins, p)
				}
			case Ended:
				l.ended, l.left, l.endedAt = e.Outcome, e.Outcome == Left, e.Time
			}
		}
		if l.from == 0 {
			continue
		}
		for i := range c.views {
			if v := &c.views[i]; v.epoch > l.from && v.lost.Has(x.Slot) {
				l.to, l.lostAt = v.epoch, v.at
				break
			}
		}
	}
	for i := range r.Faults {
		d := &r.Faults[i]
		l := &c.lives[d.Proc]
		l.minority = l.minority || d.What == Minority
		if d.MayEvict && (l.firstFault == 0 || d.Time < l.firstFault) {
			l.firstFault = max(d.Time, 1)
		}
	}
}

// occupant returns the process that holds a slot in the view of an epoch, or -1 if the histories do not say.
func (c *Checker) occupant(slot int, epoch uint64) int {
	for p := range c.lives {
		l := &c.lives[p]
		if c.run.Procs[p].Slot == slot && l.from != 0 && l.from <= epoch && (l.to == 0 || epoch < l.to) {
			return p
		}
	}
	return -1
}

// checkViews checks each view change. A fault must justify every loss (P6), a quorum must have been able to agree (P7), and the world's
// size may only grow, when ranks join (P9).
func (c *Checker) checkViews() {
	for i := range c.views {
		v := &c.views[i]
		if v.set.Empty() {
			continue // the process died between its Lost and its View event
		}
		if both := v.set.And(v.lost); both != (Set{}) {
			c.violate("P3", []Ref{v.ref}, "the view of epoch %d has %s, which were lost in it", v.epoch, text(both))
		}
		for s := v.lost.Next(0); s >= 0; s = v.lost.Next(s + 1) {
			c.checkCause(v, s)
		}
		if i == 0 || c.views[i-1].epoch != v.epoch-1 || c.views[i-1].set.Empty() {
			continue
		}
		prev := &c.views[i-1]
		if v.size != 0 && prev.size != 0 && (v.size < prev.size || v.size > prev.size && v.set.Minus(prev.set) == (Set{})) {
			c.violate("P9", []Ref{prev.ref, v.ref}, "the size is %d in epoch %d and %d in epoch %d", prev.size, prev.epoch, v.size, v.epoch)
		}
		if gone := prev.set.Minus(v.set); gone != v.lost.And(prev.set) && v.lost != (Set{}) {
			c.violate("P3", []Ref{prev.ref, v.ref}, "from epoch %d to %d %s are gone, and %s were told as lost", prev.epoch, v.epoch, text(gone), text(v.lost))
		}
		c.checkQuorum(prev, v)
	}
}

// checkCause checks that a slot was not lost more often than faults and clean departures explain (P6). Each process explains one loss.
func (c *Checker) checkCause(v *view, slot int) {
	losses, mayEvict := 0, 0
	for i := range c.views {
		if w := &c.views[i]; w.epoch <= v.epoch && w.lost.Has(slot) {
			losses++
		}
	}
	for p := range c.lives {
		l := &c.lives[p]
		if c.run.Procs[p].Slot == slot && (l.firstFault != 0 && l.firstFault <= v.at || l.left) {
			mayEvict++
		}
	}
	if mayEvict < losses {
		c.violate("P6", []Ref{v.ref}, "rank %d is lost in epoch %d, and nothing was done to it that it may be excluded for", slot, v.epoch)
	}
}

// checkQuorum checks that a quorum of the previous view can have agreed to the next one (P7). A member of the previous view counts if it is
// in the new view, or has left or ended by itself, which it announces. A killed member counts if a process on its host can have voted for
// it. An evicted member counts if it can have voted itself.
func (c *Checker) checkQuorum(prev, v *view) {
	gone := prev.set.Minus(v.set)
	if gone.Empty() {
		return
	}
	behind := prev.set.And(v.set)
	for s := gone.Next(0); s >= 0; s = gone.Next(s + 1) {
		p := c.occupant(s, prev.epoch)
		if p < 0 {
			return // the histories do not say which process held the slot
		}
		x := &c.run.Procs[p]
		if l := &c.lives[p]; l.left || l.ended != 0 && l.endedAt <= v.at || x.Killed != 0 && x.Killed <= v.at && c.hostCouldVote(x, prev, v) || c.couldVote(p, max(prev.at, c.lives[p].firstFault), v) {
			behind.Add(s)
		}
	}
	n, all := 2*behind.Len(), prev.set.Len()
	if n > all || n == all && (c.run.Witness || behind.Has(prev.set.Next(0))) {
		return
	}
	c.violate("P7", []Ref{prev.ref, v.ref}, "the view of epoch %d is %s after %s: only %s can have agreed", v.epoch, text(v.set), text(prev.set), text(behind))
}

// couldVote reports whether process p could reach the others at some time between from and the installation of v: it was alive, and not
// stopped or cut off for all of that time. A process votes for its own eviction only after the fault that causes it, so callers pass no
// earlier time. A network cut does not matter if a member of v is on p's host.
func (c *Checker) couldVote(p int, from int64, v *view) bool {
	to, near := v.at, c.onHost(c.run.Procs[p].Host, v)
	if x := &c.run.Procs[p]; x.Killed != 0 {
		to = min(to, x.Killed-1)
	}
	for again := true; again && from <= to; {
		again = false
		for i := range c.run.Faults {
			d := &c.run.Faults[i]
			if d.Proc != p || d.What != Stop && (near || d.What != Cut) || d.Time > from || d.Until != 0 && d.Until <= from {
				continue
			}
			if d.Until == 0 {
				return false
			}
			from, again = d.Until, true
		}
	}
	return from <= to
}

// hostCouldVote reports whether another process on the host of a killed one can have voted for it. That is a member of v, or a member of
// prev that could vote after the kill.
func (c *Checker) hostCouldVote(dead *Process, prev, v *view) bool {
	for s := prev.set.Next(0); s >= 0; s = prev.set.Next(s + 1) {
		if p := c.occupant(s, prev.epoch); p >= 0 && c.run.Procs[p].Host == dead.Host && c.couldVote(p, max(prev.at, c.lives[p].firstFault, dead.Killed), v) {
			return true
		}
	}
	return c.onHost(dead.Host, v)
}

// onHost reports whether a member of the view runs on the host.
func (c *Checker) onHost(host int, v *view) bool {
	for s := v.set.Next(0); s >= 0; s = v.set.Next(s + 1) {
		if p := c.occupant(s, v.epoch); p >= 0 && c.run.Procs[p].Host == host {
			return true
		}
	}
	return false
}

// checkJoins checks that no two processes have the same rank and incarnation, and that a rank's incarnations rise (P8).
func (c *Checker) checkJoins() {
	for p := range c.lives {
		if c.lives[p].from == 0 {
			continue
		}
		x := &c.run.Procs[p]
		for q := range c.lives {
			y := &c.run.Procs[q]
			if q == p || y.Slot != x.Slot || c.lives[q].from == 0 {
				continue
			}
			if q > p && y.Inc == x.Inc {
				c.violate("P8", nil, "two processes are incarnation %d of rank %d", x.Inc, x.Slot)
			}
			if c.lives[q].from > c.lives[p].from && y.Inc < x.Inc {
				c.violate("P8", nil, "rank %d is incarnation %d in epoch %d and %d in epoch %d", x.Slot, x.Inc, c.lives[p].from, y.Inc, c.lives[q].from)
			}
		}
	}
}

// next returns the first epoch after the given one in which the group's members change, or 0 if they do not.
func (c *Checker) next(group, epoch uint64) uint64 {
	if group == c.nextGroup && epoch == c.nextEpoch {
		return c.nextIs
	}
	members, known := c.made[group]
	c.nextGroup, c.nextEpoch, c.nextIs = group, epoch, 0
	var last *Set
	if v := c.find(epoch); v != nil && !v.set.Empty() {
		last = &v.set
	}
	at, _ := slices.BinarySearchFunc(c.views, epoch+1, func(v view, e uint64) int { return cmp.Compare(v.epoch, e) })
	for i := at; i < len(c.views); i++ {
		v := &c.views[i]
		change := v.lost
		if last != nil && !v.set.Empty() {
			change = change.Or(last.Minus(v.set)).Or(v.set.Minus(*last))
		}
		if known {
			change = change.And(members)
		}
		if !change.Empty() {
			c.nextIs = v.epoch
			break
		}
		if !v.set.Empty() {
			last = &v.set
		}
	}
	return c.nextIs
}

// in reports whether a process is a member in an epoch. One that left cleanly also counts in the epoch that removes it.
func (c *Checker) in(p int, epoch uint64) bool {
	l := &c.lives[p]
	return l.from <= epoch && (l.to == 0 || epoch < l.to || l.left && epoch == l.to)
}

// mustAgree reports whether the other members must agree with what process p returned in an epoch of a group. They must if p is still a
// member after the group's next change, or if there is no such change and p has survived.
func (c *Checker) mustAgree(p int, group, epoch uint64) bool {
	l, x := &c.lives[p], &c.run.Procs[p]
	n := c.next(group, epoch)
	if n == 0 {
		return l.to == 0 && x.Killed == 0 && !x.Abandoned && (l.ended == 0 || l.left)
	}
	return l.from <= n && (l.to == 0 || n < l.to || n == l.to && l.left)
}
