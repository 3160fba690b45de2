package fault

import (
	"slices"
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

// updateMine brings our own report up to date.
func (m *Machine) updateMine() {
	if r := m.judge.ownReport(); !r.sameContents(&m.mine) {
		r.N = m.mine.N + 1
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

// waited says that a member has owed us a promise for HeartbeatLimit, counted from when data last moved on its link.
func (m *Machine) waited(slot int) bool {
	since, ok := m.unanswered[slot]
	since = max(since, min(m.detector.carried[slot], since+maxExtensions*m.cfg.HeartbeatLimit))
	return ok && m.now-since >= m.cfg.HeartbeatLimit
}
