package fault

import "slices"

// reach answers who reaches whom, from what the members say about each other.

// probe is what came of asking a member that we do not hear through one who says that he does. Its answers prove that it
// lives, so that our link to it is broken; that others have not noticed its silence yet proves nothing.
type probe struct {
	of          ID
	again       Time // when to ask again
	since, last Time // it has answered all the time between; 0: never
}

// probe asks a silent member through another, every quarter of HeartbeatLimit: by the first time most others have noticed
// too that it is silent, if it is.
func (m *Machine) probe(id ID) {
	q := m.hearer(id.Slot)
	i := slices.IndexFunc(m.probes, func(p probe) bool { return p.of == id })
	switch {
	case q == nil:
		m.probes = slices.DeleteFunc(m.probes, func(p probe) bool { return p.of == id })
		return
	case i < 0:
		m.probes = append(m.probes, probe{of: id, again: m.now + m.cfg.HeartbeatLimit/4})
		return
	case m.now < m.probes[i].again:
		return
	}
	m.probes[i].again = m.now + m.cfg.HeartbeatLimit/4
	m.send(q.ID, livenessQuery{m.header(), id})
}

// passOn gives the answer of a member to those who asked it through us.
func (m *Machine) passOn(x livenessReply) {
	m.relays = slices.DeleteFunc(m.relays, func(v vouching) bool {
		if v.about == x.ID {
			m.send(v.by, x)
		}
		return v.about == x.ID
	})
}

// answered notes an answer. One that was stopped answers as it goes on, and then we hear it: so one answer is not enough.
func (m *Machine) answered(id ID) {
	i := slices.IndexFunc(m.probes, func(p probe) bool { return p.of == id })
	if i < 0 {
		return
	}
	p := &m.probes[i]
	if p.since == 0 || m.now-p.last > m.cfg.HeartbeatLimit {
		p.since = m.now
	}
	p.last = m.now
}

// answers says that a member that we do not hear lives.
func (m *Machine) answers(p probe) bool {
	return p.since != 0 && p.last-p.since >= m.cfg.HeartbeatLimit/4 && m.now-p.last <= m.cfg.HeartbeatLimit
}

// unlink returns whom to drop so that the rest is mutually connected, in the order in which they are dropped. silent
// gives, for a member that has reported, whom it does not hear. A link is broken when both of its ends say so: one that
// merely does not answer is not judged here. Of those with a broken link the one with the fewest working links goes (the
// highest slot on a tie); for this count one end's word is enough.
func disconnected(members Set, silent map[int]Set) (drop []int) {
	mute := func(a, b int) bool { s, ok := silent[a]; return ok && s.Has(b) }
	any := false
	for a, s := range silent {
		if any || !members.Has(a) {
			continue
		}
		s = s.And(members)
		for b := s.Next(0); b >= 0 && !any; b = s.Next(b + 1) {
			any = mute(b, a)
		}
	}
	if !any {
		return nil
	}
	slots := members.Slots()
	for {
		worst, least := -1, 0
		for _, a := range slots {
			if !members.Has(a) {
				continue
			}
			broken, working := false, 0
			for _, b := range slots {
				if a == b || !members.Has(b) {
					continue
				}
				ab, ba := mute(a, b), mute(b, a)
				if ab && ba {
					broken = true
				}
				if !ab && !ba {
					working++
				}
			}
			if broken && (worst < 0 || working <= least) {
				worst, least = a, working
			}
		}
		if worst < 0 {
			return drop
		}
		drop = append(drop, worst)
		members.Del(worst)
	}
}

// reachable is who could vote for the view as far as this process sees: those that are not silent, and the dead that
// have a living, audible process on their host.
func (m *Machine) reachable() Set {
	can := m.all
	for _, id := range m.silent {
		if m.member(id) != nil && m.isOut(id) {
			can.Del(id.Slot)
		}
	}
	for _, s := range m.quorum.ended {
		if m.member(s.ID) != nil {
			can.Del(s.ID.Slot)
		}
	}
	var dead []*Member
	for _, ids := range [][]ID{m.proof, m.rumour} {
		for _, id := range ids {
			if p := m.member(id); p != nil {
				can.Del(id.Slot)
				dead = append(dead, p)
			}
		}
	}
	living := can
	for _, p := range dead {
		if !none(m.hosts[p.Host].And(living)) {
			can.Add(p.Slot)
		}
	}
	return can
}
