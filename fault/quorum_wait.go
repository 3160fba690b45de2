package fault

import (
	"fmt"
	"strings"
)

// quorumWatch notices that this member cannot assemble a quorum, and decides when to give up. Waiting is safe, because no view can
// change without a quorum. So the member waits until a deadline expires, or until it knows that no quorum can ever return.
//
// After an outage the links come back one by one, and the first members to form a quorum would evict all the others. Silence
// therefore evicts nobody during the wait, nor for a grace period after it.
type quorumWatch struct {
	*env
	detector *detector
	judge    *judge
	proposer *proposer

	shortSince   Time // when the reachable members stopped being a quorum on their own; 0: they are one
	cutOffSince  Time // when they stopped being a quorum even with the witness; 0: they are one
	starvedSince Time // when this process's ballots stopped getting answers from a quorum; 0: they get them
	graceAt      Time // when the grace period was last started
	overdueAt    Time // when the driver last reported that an operation has timed out
}

// restartAdvice tells the user what to do if the unreachable members never return. A new run id is needed, because new processes with the
// old one would wait for those members.
const restartAdvice = "start all ranks with a new run id, from a checkpoint"

func (q *quorumWatch) startGrace() {
	q.graceAt = q.now
	q.judge.startGrace()
}

// onFaint detects an outage that was so short that only some of its links were reported as silent. It treats it like any other outage.
func (q *quorumWatch) onFaint(faint Set) {
	if !q.mayDecide(q.detector.reachable().Minus(faint)) {
		q.startGrace()
	}
}

// onSilent starts a grace period in a joiner, if a member fell silent before the joiner's machine started. An outage may have delayed the
// joiner's Welcome, and the joiner would otherwise not know that the other members have just been without a quorum.
func (q *quorumWatch) onSilent() {
	if q.hasJustJoined() {
		q.startGrace()
	}
}

func (q *quorumWatch) hasJustJoined() bool {
	return q.cfg.View.Epoch > 1 && q.now < q.cfg.HeartbeatLimit
}

// onOverdue ends the grace period and any wait, because the caller's timeout has expired.
func (q *quorumWatch) onOverdue() { q.overdueAt, q.detector.graceUntil = q.now, 0 }

// expired reports whether a wait that began at since has reached QuorumTimeout, or the timeout of an operation.
func (q *quorumWatch) expired(since Time) bool {
	return q.lasted(since, q.cfg.QuorumTimeout) || since != 0 && q.overdueAt >= since
}

// leastWait returns the shortest time that a member waits for a quorum, because a commit that restores it may be on its way. It exceeds
// longestStep, so that a process that has been paused does not give up in its first step afterwards.
func (q *quorumWatch) leastWait() Time { return min(q.cfg.HeartbeatLimit*3/8, q.cfg.QuorumTimeout) }

// check updates the wait. If the member must give up, it returns the reason, and otherwise "".
func (q *quorumWatch) check() (why string) {
	p, limit := q.proposer, q.cfg.HeartbeatLimit
	a, witness := p.attempt, p.witness
	reachable := q.detector.reachable()
	partial := reachable != q.all
	half := partial && q.cfg.Witness && exactlyHalf(q.view, reachable)
	if half && q.shortSince == 0 && q.now-q.graceAt >= limit*3/4 {
		// This partition began after the last outage had ended. Only a ballot can find out whether the witness is reachable, so the grace
		// period must not delay it.
		q.detector.graceUntil = 0
	}
	q.cutOffSince = q.heldSince(partial && !q.mayDecide(reachable), q.cutOffSince)
	q.shortSince = q.heldSince(q.cutOffSince != 0 || half, q.shortSince)
	if a == nil || p.hasQuorum() {
		witness.waitingSince = 0
	}
	if a != nil {
		q.starvedSince = q.heldSince(!p.needsWitness() && !p.hasQuorum(), q.starvedSince)
	}

	voters, advice := q.all, ""
	switch {
	case q.cutOffSince != 0:
		voters = reachable
		if cause := q.whyStopWaiting(); cause != "" {
			advice = q.advice(voters) + "; " + cause
		}
	case p.needsWitness() && q.lasted(witness.waitingSince, q.cfg.WitnessLimit):
		voters = a.votes
		if q.expired(witness.waitingSince) {
			advice = witness.advice(witness.waitingSince)
		}
	case a == nil && half && q.lasted(p.pendingSince, 2*q.cfg.WitnessLimit):
		// Another member of our half is the proposer, and asks the witness. That member applies QuorumTimeout, and tells us if it gives up.
		voters = reachable
		if q.overdueAt >= q.shortSince && q.lasted(p.pendingSince, 2*limit) {
			advice = witness.advice(q.shortSince)
		}
	case a != nil && q.lasted(q.starvedSince, limit):
		// The missing members still send heartbeats, but do not answer. They may be paused, so they get more time.
		voters = a.votes
		if q.lasted(q.starvedSince, 8*limit) && q.lasted(a.startedAt, limit) && q.expired(q.starvedSince) {
			advice = q.advice(voters)
		}
	}
	q.detector.awaited = q.all.Minus(voters)
	if !none(q.detector.awaited) {
		q.startGrace()
	}
	if advice == "" {
		return ""
	}
	return q.describe(advice)
}

// whyStopWaiting returns why a member that is cut off must give up now, or "" if it may wait longer.
func (q *quorumWatch) whyStopWaiting() string {
	switch {
	case !q.lasted(q.cutOffSince, q.leastWait()):
		return ""
	case !q.mayDecide(q.detector.possibleVoters()):
		return "too many ranks have ended for a quorum to return, so serry run with --max-restarts starts a new world by itself"
	case q.lasted(q.shortSince, q.cfg.QuorumTimeout):
		return fmt.Sprintf("this rank waited %v for a quorum (SERRY_QUORUM_TIMEOUT)", q.cfg.QuorumTimeout)
	case q.expired(q.shortSince):
		return "this rank waited for a quorum until the timeout of its operation"
	}
	return ""
}

// endsWithProposer is called when a member of this half has given up waiting for the witness. It reports whether this member should give up
// too. It should if it has waited about as long, and has no quorum without that member.
func (q *quorumWatch) endsWithProposer() bool {
	waited := q.now - q.heldSince(true, q.shortSince)
	return q.cfg.Witness && !q.mayDecide(q.detector.reachable()) && waited+q.cfg.HeartbeatLimit >= q.cfg.QuorumTimeout
}

// describe returns the text of NoQuorum.
func (q *quorumWatch) describe(advice string) string {
	var ranks []string
	for _, rank := range q.detector.awaited.Slots() {
		ranks = append(ranks, fmt.Sprint(rank))
	}
	own := q.detector.report()
	if stall := q.detector.describeStall(q.self.Slot, &own); stall != "" {
		advice = stall + "; " + advice
	}
	return clip(fmt.Sprintf("%d of the %d ranks of epoch %d cannot be reached (%s): %s",
		len(ranks), len(q.view.Members), q.view.Epoch, strings.Join(ranks, ", "), advice))
}

// advice tells the user what to do if only these members can be reached.
func (q *quorumWatch) advice(voters Set) string {
	if q.cfg.Witness || !exactlyHalf(q.view, voters) {
		return "the others may have continued without this rank: rejoin them once they are reachable; if they are lost permanently, " + restartAdvice
	}
	return fmt.Sprintf("in an even split only the half with the lowest rank (%d) continues, and this rank is in the other half; "+
		"if that half is lost permanently, %s; with a witness (SERRY_WITNESS) either half can continue", q.view.Members[0].Slot, restartAdvice)
}

// due returns the next time at which check has something to do, or 0. A running ballot has its own timers.
func (q *quorumWatch) due() Time {
	for _, at := range []Time{q.cutOffSince + q.leastWait(), q.shortSince + q.cfg.QuorumTimeout} {
		if q.cutOffSince != 0 && at > q.now {
			return min(at, q.detector.graceUntil)
		}
	}
	if q.detector.inGrace() {
		return q.detector.graceUntil
	}
	if q.hasJustJoined() {
		return q.cfg.HeartbeatLimit // without a deadline the clock would stand still (see Machine.longestStep)
	}
	return 0
}

func (q *quorumWatch) newEpoch() { q.shortSince, q.cutOffSince, q.starvedSince = 0, 0, 0 }
