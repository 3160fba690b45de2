package fault

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

func (m *Machine) onDied(id ID) {
	if !m.detector.onDied(id) || m.member(id) == nil || m.promised == (Ballot{}) {
		return
	}
	// Our vote now counts for one more.
	if m.accepted == m.promised {
		m.sendAccepted()
	} else if !m.closing {
		m.sendPromise()
	}
}

func (m *Machine) onAbort(e Abort) {
	if e.Group == 1 {
		if m.abort == "" {
			m.abort = fmt.Sprintf("rank %d aborted: %s", m.self.Slot, e.Reason)
		}
		return
	}
	if g := m.groups.get(e.Group); g != nil && g.Failed != "" {
		return
	}
	m.groups.requestFailure(e.Group, fmt.Sprintf("aborted by rank %d: %s", m.self.Slot, e.Reason))
}

// own is what this process has against others now.
func (m *Machine) own() report {
	r := m.detector.report()
	r.N = m.mine.N
	r.Suspects = append(r.Suspects, m.late...)
	r.Suspects = append(r.Suspects, m.growth.replaced...)
	if m.leaving {
		r.Suspects = append(r.Suspects, suspicion{ID: m.self, Kind: CauseLeft, Why: fmt.Sprintf("rank %d left", m.self.Slot)})
	}
	if m.abort != "" {
		r.Suspects = append(r.Suspects, suspicion{ID: m.self, Kind: CauseAbort, Why: m.abort})
	}
	if m.unlinked != "" {
		r.Suspects = append(r.Suspects, suspicion{ID: m.self, Kind: CauseLink, Why: m.unlinked})
	}
	r.Fails = m.groups.requests()
	return r
}

// updateMine brings our own report up to date.
func (m *Machine) updateMine() {
	if r := m.own(); !r.sameContents(&m.mine) {
		r.N++
		m.mine = r
		m.detector.reports.changed.Add(m.self.Slot)
	}
}

// tell sends the reports to the coordinator, and to the owner of the ballot that we promised. A member that has them gets only those
// that have changed: when a host dies, every member reports once for each of its ranks, and passing on all reports each time would
// fill the link for seconds.
func (m *Machine) tell(c ID, work bool) {
	m.updateMine()
	if work && m.now >= m.again {
		m.sentTo, m.again = m.sentTo.And(m.detector.awaited), m.now+5*m.cfg.BallotTimeout // see repeat
	}
	if m.mine.N == 0 && len(m.detector.reports.byRank) == 0 {
		return
	}
	to := SetOf(c.Slot)
	if m.promised != (Ballot{}) {
		to.Add(int(m.promised.Slot))
	}
	had, changed := m.sentTo, m.detector.reports.changed
	if !none(changed) {
		m.sentTo, m.detector.reports.changed = Set{}, Set{}
	}
	for s := to.Next(0); s >= 0; s = to.Next(s + 1) {
		p := m.at(s)
		if p == nil || p.ID == m.self || m.sentTo.Has(s) || m.detector.isDead(p.ID) {
			continue
		}
		m.sentTo.Add(s)
		rs := m.reports()
		if had.Has(s) {
			rs = slices.DeleteFunc(rs, func(r report) bool { return !changed.Has(r.From.Slot) })
		}
		m.send(p.ID, reportBatch{m.header(), rs})
	}
}

// reports is all that we know, our own first.
func (m *Machine) reports() []report {
	return append([]report{m.mine}, m.detector.reports.byRank...)
}

// judge says whom the next view should be without, by slot, and which groups need a cut of their own.
func (m *Machine) judge() (drop []suspicion, fails []cutRequest) {
	// Most have nothing to say, and this is done for each message that comes.
	own := m.own()
	all := []*report{&own}
	for i := range m.detector.reports.byRank {
		if r := &m.detector.reports.byRank[i]; len(r.Suspects)+len(r.Fails) > 0 {
			all = append(all, r)
		}
	}
	silent := m.detector.silences(&own)
	if m.linkAt == 0 && len(m.slow)+len(m.detector.gaveUp) == 0 && len(all) == 1 && own.isEmpty() && silent == nil {
		return nil, nil
	}
	var said [causeEnd]bool
	for _, r := range all {
		for i := range r.Suspects {
			said[r.Suspects[i].Kind] = true
		}
	}
	var out Set
	add := func(s suspicion) {
		if !out.Has(s.ID.Slot) && m.member(s.ID) != nil {
			out.Add(s.ID.Slot)
			if s.Kind == CauseSilent || s.Kind == CauseLink || s.Kind == CauseSlow {
				s.Why = cmp.Or(m.detector.describeStall(s.ID.Slot, &own), s.Why)
			}
			drop = append(drop, s)
		}
	}
	for k := CauseDied; k < causeEnd; k++ {
		if !said[k] {
			continue
		}
		for i, r := range all {
			for j := range r.Suspects {
				if s := &r.Suspects[j]; s.Kind == k && !out.Has(s.ID.Slot) && m.counts(*s, r.From, i == 0, silent) {
					add(*s)
				}
			}
		}
	}
	for _, s := range slices.Concat(m.detector.gaveUp, m.slow) {
		add(s)
	}

	// Those that are left must all reach each other.
	lost := disconnected(m.all.Minus(out), silent)
	if len(lost) == 0 || m.detector.inGrace() {
		m.linkAt = 0
	} else if m.linkAt == 0 {
		m.linkAt = m.now
	}
	if m.linkAt != 0 && m.now-m.linkAt >= m.cfg.HeartbeatLimit/4 {
		for _, s := range lost {
			if s == m.self.Slot && m.nobodyElse() {
				continue
			}
			add(suspicion{ID: m.at(s).ID, Kind: CauseLink,
				Why: fmt.Sprintf("rank %d and others cannot reach each other, and it has the fewest working links", s)})
		}
	}
	slices.SortFunc(drop, func(a, b suspicion) int { return cmp.Compare(a.ID.Slot, b.ID.Slot) })

	for _, r := range all {
		for _, f := range r.Fails {
			if g := m.groups.get(f.Group); g != nil && g.Failed != "" {
				continue
			}
			i := slices.IndexFunc(fails, func(x cutRequest) bool { return x.Group == f.Group })
			if i < 0 {
				fails = append(fails, f)
			} else {
				fails[i].Why, fails[i].Departing = cmp.Or(fails[i].Why, f.Why), fails[i].Departing.Or(f.Departing)
			}
		}
	}
	slices.SortFunc(fails, func(a, b cutRequest) int { return cmp.Compare(a.Group, b.Group) })
	return drop, fails
}

// counts says whether a suspicion, said by a member, is reason enough.
func (m *Machine) counts(s suspicion, by ID, ours bool, silent map[int]Set) bool {
	switch s.Kind {
	case CauseDied:
		return s.ID != m.self
	case CauseReplaced:
		return true
	case CauseLeft, CauseAbort, CauseLink:
		return s.ID == by
	case CauseSilent:
		if !ours || m.detector.inGrace() {
			return false
		}
		// If it says itself that it does not hear us, or others hear it, then it lives: a broken link, on which the working
		// links decide.
		r := silent[s.ID.Slot]
		return m.nobodyElse() || !r.Has(m.self.Slot) && m.detector.hearer(s.ID.Slot) == nil
	case CauseLate:
		if m.att == nil {
			return true
		}
		for _, v := range m.att.promises { // it has arrived meanwhile
			if v.from == s.ID {
				for _, g := range v.Groups {
					if g.Group == s.Group && (waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq) {
						return false
					}
				}
			}
		}
		return true
	}
	return false
}

// waited says that a member has owed us a promise for HeartbeatLimit, counted from when data last moved on its link.
func (m *Machine) waited(slot int) bool {
	since, ok := m.unanswered[slot]
	since = max(since, min(m.detector.carried[slot], since+maxExtensions*m.cfg.HeartbeatLimit))
	return ok && m.now-since >= m.cfg.HeartbeatLimit
}

// nobodyElse says that we left it to others to drop us, and nobody did: then those whom we do not hear are not there.
func (m *Machine) nobodyElse() bool { return m.stood && m.now >= m.standDown }
