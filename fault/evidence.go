package fault

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

func (m *Machine) onDied(id ID) {
	if id == m.self || slices.Contains(m.proof, id) {
		return
	}
	m.proof = append(m.proof, id)
	if m.member(id) == nil || m.promised == (Ballot{}) {
		return
	}
	// Our vote now counts for one more.
	if m.accepted == m.promised {
		m.sendAccepted()
	} else if !m.closing {
		m.sendPromise()
	}
}

func (m *Machine) onSilent(id ID) {
	if p := m.member(id); id == m.self || m.isSilent(id) || p != nil && p.Host == m.host {
		return // of our own host the kernel tells us
	}
	m.silent = append(m.silent, id)
}

// onStalled is onSilent for a link that passes heartbeats but no data.
func (m *Machine) onStalled(id ID) {
	m.onSilent(id)
	if m.isSilent(id) && !slices.Contains(m.stalled, id) {
		m.stalled = append(m.stalled, id)
	}
}

// stallOf describes a stalled link of a member, for the reason of its eviction. It is empty if none was reported.
func (m *Machine) stallOf(slot int, own *report) string {
	for _, r := range append([]report{*own}, m.told...) {
		other := r.From.Slot
		if other == slot {
			other = r.Stalled.Next(0)
		} else if !r.Stalled.Has(slot) {
			continue
		}
		if other >= 0 {
			return fmt.Sprintf("the link between rank %d and rank %d passes heartbeats but no data: check that the MTU is the same along its path", slot, other)
		}
	}
	return ""
}

func (m *Machine) onHeard(id ID) {
	if !m.isSilent(id) {
		return
	}
	m.silent = slices.DeleteFunc(m.silent, func(x ID) bool { return x == id })
	m.stalled = slices.DeleteFunc(m.stalled, func(x ID) bool { return x == id })
	m.asks = slices.DeleteFunc(m.asks, func(v vouching) bool { return v.about == id })
	m.vouched = slices.DeleteFunc(m.vouched, func(x ID) bool { return x == id })
	m.probes = slices.DeleteFunc(m.probes, func(p probe) bool { return p.of == id })
	m.slow = slices.DeleteFunc(m.slow, func(s suspicion) bool { return s.ID == id })
	m.send(id, catchUpRequest{m.header()}) // one of us may have missed what was decided
}

// voucher returns a member of p's host that can be asked about p, or nil.
func (m *Machine) voucher(p Member) *Member {
	mates := m.hosts[p.Host]
	for s := mates.Next(0); s >= 0; s = mates.Next(s + 1) {
		if q := m.at(s); q.ID != p.ID && !m.isDead(q.ID) && !m.isSilent(q.ID) {
			return q
		}
	}
	return nil
}

// isOut says that nothing is heard of a member, and nobody of its host that is heard says that it lives.
func (m *Machine) isOut(id ID) bool {
	if !m.isSilent(id) {
		return false
	}
	p := m.member(id)
	return p == nil || !slices.Contains(m.vouched, id) || m.voucher(*p) == nil
}

// askAbout asks a member of each silent one's host whether it lives.
func (m *Machine) askAbout() {
	for _, id := range m.silent {
		p := m.member(id)
		if p == nil || m.isDead(id) {
			continue
		}
		m.probe(id)
		q := m.voucher(*p)
		if q == nil || slices.Contains(m.asks, vouching{id, q.ID}) {
			continue
		}
		m.asks = append(m.asks, vouching{id, q.ID})
		m.send(q.ID, livenessQuery{m.header(), id})
	}
}

func (m *Machine) onAsk(from ID, x livenessQuery) {
	if slices.Contains(m.proof, x.ID) {
		m.send(from, livenessReply{m.header(), x.ID, true})
	} else if p := m.member(x.ID); p != nil && p.Host == m.host {
		m.send(from, livenessReply{m.header(), x.ID, false})
	} else if v := (vouching{x.ID, from}); p != nil && !slices.Contains(m.relays, v) {
		m.relays = append(m.relays, v)
		m.send(x.ID, x)
	}
}

func (m *Machine) onVouch(from ID, x livenessReply) {
	p, q := m.member(x.ID), m.member(from)
	if p == nil || q == nil {
		return
	}
	if from == x.ID {
		m.passOn(x)
		return
	}
	if p.Host != q.Host {
		m.answered(x.ID)
		return
	}
	if x.Dead {
		m.hearDead(x.ID)
	} else {
		if m.isSilent(x.ID) && !slices.Contains(m.vouched, x.ID) {
			m.vouched = append(m.vouched, x.ID)
		}
		m.note("rank %d does not respond, but rank %d on the same host reports it alive: it is late, not lost", x.ID.Slot, from.Slot)
	}
}

func (m *Machine) hearDead(id ID) {
	if id != m.self && !m.isDead(id) {
		m.rumour = append(m.rumour, id)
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
	r := report{From: m.self, N: m.mine.N}
	for _, id := range m.silent {
		p := m.member(id)
		if p == nil || m.isDead(id) {
			continue
		}
		r.Silent.Add(id.Slot)
		if slices.Contains(m.stalled, id) {
			r.Stalled.Add(id.Slot)
		}
		if m.voucher(*p) == nil {
			r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseSilent, Why: fmt.Sprintf(
				"rank %d sent no heartbeat for %v to rank %d, and no rank on its host reports it alive", id.Slot, m.cfg.HeartbeatLimit, m.self.Slot)})
		}
	}
	for _, id := range m.proof {
		p := m.member(id)
		if p == nil {
			continue
		}
		why := fmt.Sprintf("rank %d died (seen by the kernel of rank %d's host)", id.Slot, m.self.Slot)
		if p.Host != m.host {
			why = fmt.Sprintf("rank %d died (reported by its host)", id.Slot)
		}
		r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseDied, Why: why})
	}
	for _, id := range m.rumour {
		if m.member(id) != nil && !slices.Contains(m.proof, id) {
			r.Suspects = append(r.Suspects, suspicion{ID: id, Kind: CauseDied,
				Why: fmt.Sprintf("rank %d died (seen by the kernel of its host)", id.Slot)})
		}
	}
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

// says that there is something in it.
func (r *report) says() bool { return len(r.Suspects)+len(r.Fails) > 0 || r.Silent != (Set{}) }

func sameReport(a, b report) bool {
	return a.Silent == b.Silent && a.Stalled == b.Stalled && slices.Equal(a.Suspects, b.Suspects) && slices.Equal(a.Fails, b.Fails)
}

// hearReports keeps what others have against others.
func (m *Machine) hearReports(rs []report) {
	for _, r := range rs {
		if m.member(r.From) == nil || r.From == m.self {
			continue
		}
		var rest []suspicion
		for _, s := range r.Suspects {
			switch s.Kind {
			case CauseDied:
				m.hearDead(s.ID) // and from now on we say so ourselves
			case CauseSilent: // only what we do not hear ourselves counts, and r.Silent
			default:
				rest = append(rest, s)
			}
		}
		r.Suspects = rest
		i, ok := slices.BinarySearchFunc(m.told, r.From, func(x report, id ID) int { return cmp.Compare(x.From.Slot, id.Slot) })
		switch {
		case !ok:
			m.told = slices.Insert(m.told, i, r)
		case r.N > m.told[i].N:
			m.told[i] = r
		default:
			continue
		}
		m.changed.Add(r.From.Slot)
		m.heed(&r)
	}
}

// heed keeps in view who said that he does not hear somebody. What he takes back stays until the next epoch: see deaf.
func (m *Machine) heed(r *report) {
	if !none(r.Silent) {
		m.deafs.Add(r.From.Slot)
		m.mutes = m.mutes.Or(r.Silent)
	}
}

// updateMine brings our own report up to date.
func (m *Machine) updateMine() {
	if r := m.own(); !sameReport(r, m.mine) {
		r.N++
		m.mine = r
		m.changed.Add(m.self.Slot)
	}
}

// tell sends the reports to the coordinator, and to the owner of the ballot that we promised. A member that has them gets only those
// that have changed: when a host dies, every member reports once for each of its ranks, and passing on all reports each time would
// fill the link for seconds.
func (m *Machine) tell(c ID, work bool) {
	m.updateMine()
	if work && m.now >= m.again {
		m.sentTo, m.again = m.sentTo.And(m.quorum.missing), m.now+5*m.cfg.BallotTimeout // see repeat
	}
	if m.mine.N == 0 && len(m.told) == 0 {
		return
	}
	to := SetOf(c.Slot)
	if m.promised != (Ballot{}) {
		to.Add(int(m.promised.Slot))
	}
	had, changed := m.sentTo, m.changed
	if !none(changed) {
		m.sentTo, m.changed = Set{}, Set{}
	}
	for s := to.Next(0); s >= 0; s = to.Next(s + 1) {
		p := m.at(s)
		if p == nil || p.ID == m.self || m.sentTo.Has(s) || m.isDead(p.ID) {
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
	return append([]report{m.mine}, m.told...)
}

// judge says whom the next view should be without, by slot, and which groups need a cut of their own.
func (m *Machine) judge() (drop []suspicion, fails []cutRequest) {
	// Most have nothing to say, and this is done for each message that comes.
	own := m.own()
	all := []*report{&own}
	for i := range m.told {
		if r := &m.told[i]; len(r.Suspects)+len(r.Fails) > 0 {
			all = append(all, r)
		}
	}
	silent := m.deaf(&own)
	if m.linkAt == 0 && len(m.slow)+len(m.quorum.ended) == 0 && len(all) == 1 && !own.says() && silent == nil {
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
				s.Why = cmp.Or(m.stallOf(s.ID.Slot, &own), s.Why)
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
	for _, s := range slices.Concat(m.quorum.ended, m.slow) {
		add(s)
	}

	// Those that are left must all reach each other.
	lost := disconnected(m.all.Minus(out), silent)
	if len(lost) == 0 || m.inGrace() {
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

// deaf gives, for each member, whom it does not hear, as far as we were told; nil if no two can be deaf to each other, as
// when a host dies, of which everybody tells.
func (m *Machine) deaf(own *report) map[int]Set {
	who, whom := m.deafs, m.mutes.Or(own.Silent)
	if !none(own.Silent) {
		who.Add(m.self.Slot)
	}
	// One that we do not hear, and that answers others all the time, lives: it is our link that is broken.
	var alive []int
	for _, p := range m.probes {
		if m.member(p.of) != nil && m.answers(p) {
			alive = append(alive, p.of.Slot)
		}
	}
	if none(who.And(whom)) && len(alive) == 0 {
		return nil
	}
	silent := map[int]Set{m.self.Slot: own.Silent}
	for i := range m.told {
		silent[m.told[i].From.Slot] = m.told[i].Silent
	}
	for _, s := range alive {
		x := silent[s]
		x.Add(m.self.Slot)
		silent[s] = x
	}
	return silent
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
		if !ours || m.inGrace() {
			return false
		}
		// If it says itself that it does not hear us, or others hear it, then it lives: a broken link, on which the working
		// links decide.
		r := silent[s.ID.Slot]
		return m.nobodyElse() || !r.Has(m.self.Slot) && !m.heardBy(s.ID.Slot)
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
	since = max(since, min(m.carried[slot], since+maxExtensions*m.cfg.HeartbeatLimit))
	return ok && m.now-since >= m.cfg.HeartbeatLimit
}

// nobodyElse says that we left it to others to drop us, and nobody did: then those whom we do not hear are not there.
func (m *Machine) nobodyElse() bool { return m.stood && m.now >= m.standDown }

// heardBy says that somebody of another host, whom we hear, has not noticed that a member is silent. That is no proof that
// it lives: he may have been stopped himself.
func (m *Machine) heardBy(slot int) bool { return m.hearer(slot) != nil }

// hearer is the first of those.
func (m *Machine) hearer(slot int) *Member {
	p := m.at(slot)
	for i := range m.told {
		r := &m.told[i]
		if r.Silent.Has(slot) || r.From.Slot == slot {
			continue
		}
		if q := m.member(r.From); q != nil && q.Host != p.Host && !m.isSilent(q.ID) && !m.isDead(q.ID) {
			return q
		}
	}
	return nil
}
