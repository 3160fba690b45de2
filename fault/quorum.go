package fault

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// quorumWait is the state of a member that cannot assemble a quorum. Waiting is safe, because no view can change without one. So the
// member waits for the network to return, and gives up only when a deadline expires or no quorum can ever return.
//
// When the network returns, the links come back one by one. The first members to form a quorum would evict all the others, so
// silence does not count against anybody during the wait, nor for a grace period after it.
type quorumWait struct {
	short   Time // since when the reachable members are no quorum without the witness; 0: they are
	cutOff  Time // since when they are none with it either; 0: they are
	starved Time // since when our ballots have lacked a quorum of answers; 0: they have one

	missing Set  // the members that this one waits for; empty: it does not wait
	grace   Time // silence evicts nobody until then
	overdue Time // when the timeout of an operation was last reported as expired

	ended []suspicion // members that have given up, and vote no more; of any epoch
}

// AwaitedVoters returns the members whose votes this one lacks while it waits for a quorum. It is empty at any other time.
func (m *Machine) AwaitedVoters() Set {
	if m.over {
		return Set{}
	}
	return m.quorum.missing
}

// inGrace reports whether silence is currently no reason for an eviction.
func (m *Machine) inGrace() bool { return m.now < m.quorum.grace }

// startGrace begins the grace period anew. It covers hosts that return one heartbeat limit apart, and the time for ARP and TCP to
// connect them again, which does not shrink with that limit.
func (m *Machine) startGrace() {
	limit := m.cfg.HeartbeatLimit
	m.quorum.grace = m.now + min(limit+max(2*limit, 2*time.Second), m.cfg.QuorumTimeout)
	m.slow = nil
}

// onFaint notices an outage that was too short for all of its links to be reported as silent.
func (m *Machine) onFaint(faint Set) {
	if !m.mayDecide(m.reachable().Minus(faint)) {
		m.startGrace()
	}
}

// possibleVoters returns the members whose vote may still arrive: all of each host on which a member may still be running.
func (m *Machine) possibleVoters() (voters Set) {
	for _, p := range m.view.Members {
		if !m.isDead(p.ID) && !m.hasEnded(p.ID) {
			voters = voters.Or(m.hosts[p.Host])
		}
	}
	return voters
}

func (m *Machine) hasEnded(id ID) bool {
	return slices.ContainsFunc(m.quorum.ended, func(s suspicion) bool { return s.ID == id })
}

// expired reports whether a wait that began at since has reached QuorumTimeout, or the timeout of an operation.
func (m *Machine) expired(since Time) bool {
	return m.lasted(since, m.cfg.QuorumTimeout) || since != 0 && m.quorum.overdue >= since
}

// leastWait is the shortest wait for a quorum. A view that has one may be on its way to this member. It is longer than the time
// that the first step after a pause adds to our clock.
func (m *Machine) leastWait() Time { return min(m.cfg.HeartbeatLimit*3/8, m.cfg.QuorumTimeout) }

// watchQuorum updates the wait for a quorum, and ends the machine if it has lasted too long.
func (m *Machine) watchQuorum() {
	q, a, w := &m.quorum, m.att, &m.witness
	can := m.reachable()
	whole := can == m.all
	half := !whole && m.cfg.Witness && exactlyHalf(m.view, can)
	q.cutOff = m.heldSince(!whole && !m.mayDecide(can), q.cutOff)
	q.short = m.heldSince(q.cutOff != 0 || half, q.short)
	needsWitness := a != nil && m.wantsWitness(a)
	decisive := a != nil && m.enough(a.votes, a.witness)
	if a == nil || decisive {
		w.since = 0
	}
	if a != nil {
		q.starved = m.heldSince(!needsWitness && !decisive, q.starved)
	}

	voters := m.all
	switch limit := m.cfg.HeartbeatLimit; {
	case q.cutOff != 0:
		voters = can
		if m.lasted(q.cutOff, m.leastWait()) && (m.expired(q.short) || !m.mayDecide(m.possibleVoters())) {
			m.noQuorum(can, m.advice(can))
		}
	case needsWitness && m.lasted(w.since, m.cfg.WitnessLimit):
		voters = a.votes
		if m.expired(w.since) {
			m.noQuorum(voters, m.unwitnessed(w.since))
		}
	case a == nil && half && m.lasted(m.workAt, 2*m.cfg.WitnessLimit): // the coordinator asks the witness, and applies QuorumTimeout
		voters = can
		if q.overdue >= q.short && m.lasted(m.workAt, 2*limit) {
			m.noQuorum(can, m.unwitnessed(q.short))
		}
	case a != nil && m.lasted(q.starved, limit): // they are not silent, and do not answer: they may be stopped
		voters = a.votes
		if m.lasted(q.starved, 8*limit) && m.lasted(a.from, limit) && m.expired(q.starved) {
			m.noQuorum(voters, m.advice(voters))
		}
	}
	q.missing = m.all.Minus(voters)
	if !none(q.missing) {
		m.startGrace()
	}
}

// quorumDue returns the next time at which watchQuorum has something to do; 0: none. A ballot has its own timers.
func (m *Machine) quorumDue() Time {
	q := &m.quorum
	for _, at := range []Time{q.cutOff + m.leastWait(), q.short + m.cfg.QuorumTimeout} {
		if q.cutOff != 0 && at > m.now {
			return min(at, q.grace)
		}
	}
	if m.inGrace() {
		return q.grace
	}
	return 0
}

// repeat sends a message that is sent again and again. During a wait for a quorum, such messages would pile up on the silent links.
func (m *Machine) repeat(to ID, x Msg) {
	if none(m.quorum.missing) || !m.isSilent(to) {
		m.send(to, x)
	}
}

// noQuorum ends the machine. It tells the others, so that they stop counting on its vote.
func (m *Machine) noQuorum(can Set, advice string) {
	var gone []string
	for _, s := range m.all.Minus(can).Slots() {
		gone = append(gone, fmt.Sprint(s))
	}
	if stall := m.stallOf(m.self.Slot, &m.mine); stall != "" {
		advice = stall + "; " + advice
	}
	why := clip(fmt.Sprintf("%d of the %d ranks of epoch %d cannot be reached (%s): %s",
		len(gone), len(m.view.Members), m.view.Epoch, strings.Join(gone, ", "), advice))
	if !m.leaving {
		m.broadcast(gaveUp{m.header(), why})
	}
	m.end(why)
}

// end ends the machine without a quorum.
func (m *Machine) end(why string) {
	m.over = true
	if m.leaving {
		m.emit(Left{})
		return
	}
	m.emit(NoQuorum{clip(why)})
}

// onNoQuorum notes that a member has given up. A half whose coordinator got no vote from the witness in time ends with it.
func (m *Machine) onNoQuorum(from ID, x gaveUp) {
	if m.member(from) == nil || from == m.self || m.hasEnded(from) {
		return
	}
	q := &m.quorum
	q.ended = append(q.ended, suspicion{ID: from, Kind: CauseLink, Why: fmt.Sprintf("rank %d gave up waiting for a quorum", from.Slot)})
	waited := m.now - m.heldSince(true, q.short)
	if m.cfg.Witness && x.Epoch == m.view.Epoch && !m.mayDecide(m.reachable()) && waited+m.cfg.HeartbeatLimit >= m.cfg.QuorumTimeout {
		m.end(x.Why)
	}
}
