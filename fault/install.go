package fault

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// onCommit learns what was decided.
func (m *Machine) onCommit(r Received, v Value) {
	switch {
	case v.Epoch == m.view.Epoch+1:
		m.install(v)
	case v.Epoch > m.view.Epoch+1 && m.member(r.From) != nil && v.Epoch > m.asked:
		m.asked = v.Epoch
		m.send(r.From, catchUpRequest{m.header()})
	}
}

// publish sends a decision to everybody of the old view: to those who stay, and to those who must know that they are out.
func (m *Machine) publish(v Value) {
	for _, p := range m.view.Members {
		if p.ID != m.self && !m.detector.isDead(p.ID) {
			m.send(p.ID, commit{v})
		}
	}
}

// install goes on to the next view.
func (m *Machine) install(v Value) {
	old := m.view
	h := viewChange{value: v, members: v.members(old)}
	var lost, joined []Member
	for _, p := range old.Members {
		if findMember(h.members, p.ID) == nil {
			lost = append(lost, p)
			h.lost.Add(p.Slot)
			h.gone = append(h.gone, p.Nonce)
		}
	}
	for _, p := range h.members {
		if findMember(old.Members, p.ID) == nil {
			joined = append(joined, p)
			h.gained.Add(p.Slot)
		}
	}
	if g := m.growth.hold; g != nil && v.At != 0 && g.quiet != nil {
		h.attach = g.quiet.Attach
	}
	closed, ballot := m.closed, m.promised
	m.setView(View{Epoch: v.Epoch, Size: v.Size, Capacity: old.Capacity, Members: h.members, Incs: incsOf(old.Incs, h.members)})
	m.hist = append(m.hist, h)
	if len(m.hist) > keepHistory {
		m.hist = slices.Delete(m.hist, 0, len(m.hist)-keepHistory)
	}

	if m.member(m.self) == nil {
		if m.cfg.Witness && m.reachesNone(h.members) {
			// It was not told, it found this at the witness, or one of its half did.
			m.end(fmt.Sprintf("the witness gave its vote for epoch %d to ranks %v, which cannot be reached: join them again once they can (%s)",
				v.Epoch, ranksOf(h.members).Slots(), v.Why))
			return
		}
		m.evicted(v.Epoch, v.Why)
		return
	}
	m.groups.install(&h)
	reopen := slices.DeleteFunc(slices.Clone(closed), func(id uint64) bool { return v.cutOf(id) != nil })
	m.emit(Install{View: m.view, Cuts: v.Cuts, Lost: lost, Causes: m.causes(lost), Joined: joined, At: v.At, Why: v.Why})
	if len(reopen) > 0 {
		m.emit(Reopen{ballot, reopen})
	}
	if m.growth.hold != nil && v.At == 0 {
		m.emit(Release{})
	}
	m.newEpoch()
	for _, p := range joined {
		if m.welcomes(p, v.Stay) {
			m.welcome(p, h)
		}
	}

	// What waited for this view.
	waits := m.waits
	m.waits = nil
	for _, r := range waits {
		if m.over {
			return
		}
		m.receive(r)
	}
}

// causes says why these were dropped, as far as this process was told.
func (m *Machine) causes(lost []Member) []Cause {
	if len(lost) == 0 {
		return nil
	}
	cs := make([]Cause, len(lost))
	for i, p := range lost {
		cs[i] = m.named[p.ID]
	}
	return cs
}

// members are those of the view that a value makes of the one before it. A value says only who comes and goes, so that it
// is as small in a large world: every member gets it three times.
func (v *Value) members(old View) []Member {
	ms := make([]Member, 0, v.Stay.Len()+len(v.New))
	for _, p := range old.Members {
		if v.Stay.Has(p.Slot) {
			ms = append(ms, p)
		}
	}
	ms = append(ms, v.New...)
	slices.SortFunc(ms, func(a, b Member) int { return cmp.Compare(a.Slot, b.Slot) })
	return ms
}

// newEpoch forgets what concerned only the old view.
func (m *Machine) newEpoch() {
	m.promised, m.accepted, m.value = Ballot{}, Ballot{}, Value{}
	m.maxNum = ballotBase(m.view.Epoch)
	m.closed, m.closing, m.states, m.joined = nil, false, nil, nil
	m.att, m.tries, m.takeAt, m.standDown, m.workAt = nil, 0, 0, 0, 0
	m.quorum.short, m.quorum.cutOff, m.quorum.starved = 0, 0, 0
	m.unlinked, m.stood = "", false
	if old := m.witness; old.reg.Epoch < m.view.Epoch {
		m.witness = witness{held: old.held, reg: old.reg}
	} else {
		m.witness = witness{} // it was ahead of us: what it has voted in this epoch must be heeded, and is asked for again
	}
	clear(m.unanswered)
	clear(m.caught)
	clear(m.named)
	m.late, m.slow, m.sentTo, m.again = nil, nil, Set{}, 0
	m.detector.newEpoch(ranksOf(m.hist[len(m.hist)-1].value.New))
	if m.mine.N > 0 {
		m.mine.N++
	}
	m.blame.chases, m.blame.pending = nil, nil
	m.growth.hold, m.growth.run, m.growth.replaced = nil, nil, nil
	if m.hist[len(m.hist)-1].value.At != 0 {
		m.growth.patience = 0
		m.growth.joiners = nil // they are not linked to who came in: they link, and ask again
	}
}

// welcomes says that a newcomer hears of its entry from us, without asking: from a few of those who stay, as a Welcome is
// as large as the world. If all of them die, it asks another.
func (m *Machine) welcomes(p Member, stay Set) bool {
	const few = 4
	s := p.Slot
	for range min(few, stay.Len()) {
		if s = stay.Next(s + 1); s < 0 {
			s = stay.Next(0)
		}
		if s == m.self.Slot {
			return true
		}
	}
	return false
}

// welcome tells a newcomer all that it needs to start.
func (m *Machine) welcome(p Member, h viewChange) {
	w := Welcome{Self: p.ID, At: h.value.At, Attach: h.attach, Gained: h.gained, Change: h.value}
	w.View = View{Epoch: h.value.Epoch, Size: h.value.Size, Capacity: m.view.Capacity, Members: h.members}
	// Of the view in which it enters, not of a later one: it learns what came after like any other member.
	w.View.Incs = incsAt(m.view.Incs, m.hist, h.value.Epoch)
	now := ranksOf(h.members)
	for _, c := range h.value.Cuts {
		if c.Slots.Has(p.Slot) && c.Fail == "" {
			w.Groups = append(w.Groups, Group{ID: c.Group, Slots: c.Slots, Absent: c.Absent, Active: c.Slots.Minus(c.Absent).And(now),
				Version: h.value.Epoch, Cut: c.Seq})
		}
	}
	m.emit(Send{Nonce: p.Nonce, Msg: w})
}

// incsAt takes back what later growths numbered.
func incsAt(incs []uint32, hist []viewChange, epoch uint64) []uint32 {
	incs = slices.Clone(incs)
	for i := len(hist) - 1; i >= 0 && hist[i].value.Epoch > epoch; i-- {
		for s := hist[i].gained.Next(0); s >= 0; s = hist[i].gained.Next(s + 1) {
			incs[s]--
		}
	}
	for len(incs) > 0 && incs[len(incs)-1] == 0 {
		incs = incs[:len(incs)-1]
	}
	return incs
}

// whyOf makes the sentence that goes with a change.
func describeChange(drop []suspicion, fails []cutRequest, joiners []Member) string {
	var s []string
	for _, d := range drop {
		if len(s) == 8 && len(drop) > 9 {
			s = append(s, fmt.Sprintf("and %d more ranks were evicted", len(drop)-8))
			break
		}
		s = append(s, d.Why)
	}
	for _, f := range fails {
		if f.Why != "" {
			s = append(s, fmt.Sprintf("group %x failed: %s", f.Group, f.Why))
		} else if !none(f.Departing) {
			s = append(s, describeDeparture(f.Group, f.Departing))
		}
	}
	for _, j := range joiners {
		s = append(s, fmt.Sprintf("rank %d (incarnation %d) joins", j.Slot, j.Inc))
	}
	if len(s) == 0 {
		return "no member was lost: the suspicion was withdrawn"
	}
	return clip(strings.Join(s, "; "))
}
