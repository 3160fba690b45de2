package fault

import (
	"fmt"
	"strings"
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

	overdue Time // when the timeout of an operation was last reported as expired

}

// AwaitedVoters returns the members whose votes this one lacks while it waits for a quorum. It is empty at any other time.
func (m *Machine) AwaitedVoters() Set {
	if m.over {
		return Set{}
	}
	return m.detector.awaited
}

// onFaint notices an outage that was too short for all of its links to be reported as silent.
func (m *Machine) onFaint(faint Set) {
	if !m.mayDecide(m.detector.reachable().Minus(faint)) {
		m.judge.startGrace()
	}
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
	q, a, w := &m.quorum, m.proposer.attempt, m.proposer.witness
	can := m.detector.reachable()
	whole := can == m.all
	half := !whole && m.cfg.Witness && exactlyHalf(m.view, can)
	q.cutOff = m.heldSince(!whole && !m.mayDecide(can), q.cutOff)
	q.short = m.heldSince(q.cutOff != 0 || half, q.short)
	needsWitness := m.proposer.needsWitness()
	decisive := m.proposer.hasQuorum()
	if a == nil || decisive {
		w.waitingSince = 0
	}
	if a != nil {
		q.starved = m.heldSince(!needsWitness && !decisive, q.starved)
	}

	voters := m.all
	switch limit := m.cfg.HeartbeatLimit; {
	case q.cutOff != 0:
		voters = can
		if m.lasted(q.cutOff, m.leastWait()) && (m.expired(q.short) || !m.mayDecide(m.detector.possibleVoters())) {
			m.noQuorum(can, m.advice(can))
		}
	case needsWitness && m.lasted(w.waitingSince, m.cfg.WitnessLimit):
		voters = a.votes
		if m.expired(w.waitingSince) {
			m.noQuorum(voters, w.advice(w.waitingSince))
		}
	case a == nil && half && m.lasted(m.proposer.pendingSince, 2*m.cfg.WitnessLimit): // the coordinator asks the witness, and applies QuorumTimeout
		voters = can
		if q.overdue >= q.short && m.lasted(m.proposer.pendingSince, 2*limit) {
			m.noQuorum(can, w.advice(q.short))
		}
	case a != nil && m.lasted(q.starved, limit): // they are not silent, and do not answer: they may be stopped
		voters = a.votes
		if m.lasted(q.starved, 8*limit) && m.lasted(a.startedAt, limit) && m.expired(q.starved) {
			m.noQuorum(voters, m.advice(voters))
		}
	}
	m.detector.awaited = m.all.Minus(voters)
	if !none(m.detector.awaited) {
		m.judge.startGrace()
	}
}

// quorumDue returns the next time at which watchQuorum has something to do; 0: none. A ballot has its own timers.
func (m *Machine) quorumDue() Time {
	q := &m.quorum
	for _, at := range []Time{q.cutOff + m.leastWait(), q.short + m.cfg.QuorumTimeout} {
		if q.cutOff != 0 && at > m.now {
			return min(at, m.detector.graceUntil)
		}
	}
	if m.detector.inGrace() {
		return m.detector.graceUntil
	}
	return 0
}

// noQuorum ends the machine. It tells the others, so that they stop counting on its vote.
func (m *Machine) noQuorum(can Set, advice string) {
	var gone []string
	for _, s := range m.all.Minus(can).Slots() {
		gone = append(gone, fmt.Sprint(s))
	}
	if stall := m.detector.describeStall(m.self.Slot, &m.reporter.own); stall != "" {
		advice = stall + "; " + advice
	}
	why := clip(fmt.Sprintf("%d of the %d ranks of epoch %d cannot be reached (%s): %s",
		len(gone), len(m.view.Members), m.view.Epoch, strings.Join(gone, ", "), advice))
	if !m.judge.leaving {
		m.detector.broadcast(gaveUp{m.header(), why})
	}
	m.end(why)
}

// end ends the machine without a quorum.
func (m *Machine) end(why string) {
	m.over = true
	if m.judge.leaving {
		m.emit(Left{})
		return
	}
	m.emit(NoQuorum{clip(why)})
}

// onNoQuorum notes that a member has given up. A half whose coordinator got no vote from the witness in time ends with it.
func (m *Machine) onNoQuorum(from ID, x gaveUp) {
	if !m.detector.onGaveUp(from) {
		return
	}
	q := &m.quorum
	waited := m.now - m.heldSince(true, q.short)
	if m.cfg.Witness && x.Epoch == m.view.Epoch && !m.mayDecide(m.detector.reachable()) && waited+m.cfg.HeartbeatLimit >= m.cfg.QuorumTimeout {
		m.end(x.Why)
	}
}

// anew is what is left where nobody can go on. Under the old run id all would wait for those who may live.
const restartAdvice = "start all ranks with a new run id, from a checkpoint"

// advice says what a process without a quorum can do.
func (m *Machine) advice(can Set) string {
	switch {
	case m.cfg.Witness || !exactlyHalf(m.view, can):
		return "the others may have continued without this rank: rejoin them once they are reachable; if they are lost permanently, " + restartAdvice
	}
	return fmt.Sprintf("in an even split only the half with the lowest rank (%d) continues, and this rank is in the other half; "+
		"if that half is lost permanently, %s; with a witness (SERRY_WITNESS) either half can continue", m.view.Members[0].Slot, restartAdvice)
}

// reachesNone says that all of these are silent or dead, and some are there.
func (m *Machine) reachesNone(ms []Member) bool {
	for _, p := range ms {
		if !m.detector.isSilent(p.ID) && !m.detector.isDead(p.ID) {
			return false
		}
	}
	return len(ms) > 0
}
