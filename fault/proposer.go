package fault

import (
	"cmp"
	"slices"
)

// proposer runs this member's Paxos ballots for the next view. Any member may propose. The leader starts at once, unless a
// member that it does not suspect runs a ballot. Otherwise the members take over, in the order of their ranks, after HeartbeatLimit
// without a sign of a ballot. Competing ballots only cost time, but on busy hosts they cost much, and they cancel admissions.
//
// A new value evicts only members that its ballot's prepare has named, because only their groups were closed. When the verdict
// names more, the proposer starts a new ballot. A ballot whose reason has disappeared is still completed, with a value that evicts
// nobody, because only the next view reopens the closed groups.
type proposer struct {
	*env
	detector *detector
	groups   *groupTable
	judge    *judge
	reporter *reporter
	acceptor *acceptor
	witness  *witnessClient

	attempt *attempt // our running ballot, or nil
	highest Ballot   // the highest ballot seen in this epoch; before the first, only its Num is set

	pendingSince Time         // when this epoch first had something to decide; 0: it has nothing
	tries        int          // the ballots started since pendingSince; each doubles a leader's wait before its next one
	quietSince   Time         // when this process last heard of another's ballot, or began to wait for one; 0: it does not wait
	takeoverAt   Time         // when it starts a ballot unless it hears more; 0: not scheduled
	askedAt      map[int]Time // by rank: when we first sent a prepare that this member has not answered
}

// attempt is the state of one ballot of this proposer.
type attempt struct {
	prepare   prepare
	startedAt Time

	// The state of phase 1: prepare and promise.
	promises []receivedPromise // sorted by rank
	promised Set               // the senders of promises
	prior    Ballot            // the highest ballot that any of the promises reports as accepted; zero: none
	priorVal Value             // the value of prior

	// Phase 2: accept and accepted.
	accepting bool
	value     Value

	// The state of the current phase.
	phaseAt      Time // when the phase began
	votes        Set  // the ranks that have voted in the phase, directly or by proxy
	witnessVoted bool

	retryAt     Time // when the promises so far are next considered
	resendAt    Time // when the requests without an answer are repeated
	keepAliveAt Time
}

func (a *attempt) ballot() Ballot { return a.prepare.Ballot }

func (a *attempt) admits() bool { return len(a.prepare.Joiners) > 0 }

// verdict returns the judge's verdict, in the light of the promises that we have received.
func (p *proposer) verdict() verdict {
	if p.attempt == nil {
		return p.judge.decide(nil)
	}
	return p.judge.decide(p.attempt.promises)
}

// setPending records whether this epoch has something to decide.
func (p *proposer) setPending(pending bool) {
	p.pendingSince = p.heldSince(pending, p.pendingSince)
	if !pending {
		p.quietSince, p.takeoverAt, p.tries = 0, 0, 0
	}
}

// roundTime is how long a proposer may need to hear from all members. It grows with their number.
func (p *proposer) roundTime() Time {
	return p.cfg.BallotTimeout + Time(len(p.view.Members))*p.cfg.BallotTimeout/400
}

// postponeTakeover restarts the time after which we take over from another proposer.
func (p *proposer) postponeTakeover() { p.quietSince = p.now }

// stagger is longer for higher ranks, so that they do not all take over at once.
func (p *proposer) stagger() (wait Time) {
	for _, m := range p.view.Members {
		if m.ID == p.self {
			break
		}
		if p.detector.responsive(m.ID) {
			wait += max(p.cfg.BallotTimeout/4, p.cfg.HeartbeatLimit/200)
		}
	}
	return wait
}

// see records a ballot that some member has started.
func (p *proposer) see(b Ballot) {
	if p.highest.Less(b) {
		p.highest = b
	}
}

// rival returns the other member that has started the highest ballot, or nil.
func (p *proposer) rival() *Member {
	if p.highest.Num == ballotBase(p.view.Epoch) || int(p.highest.Slot) == p.self.Slot {
		return nil
	}
	return p.at(int(p.highest.Slot))
}

// observe records a ballot for which this process's acceptor votes. If another member runs that ballot, this proposer abandons its own.
func (p *proposer) observe(from ID, b Ballot) {
	p.see(b)
	if from != p.self {
		p.attempt = nil
		p.postponeTakeover()
	}
}

func (p *proposer) onKeepAlive(x keepAlive) {
	if !x.Ballot.Less(p.acceptor.promised) {
		p.see(x.Ballot)
		p.postponeTakeover()
	}
}

// mayStart reports whether it is our turn to start a ballot. It schedules the takeover if it is not.
func (p *proposer) mayStart(leader ID, v verdict) bool {
	rival := p.rival()
	gone := rival != nil && (p.detector.isSilent(rival.ID) || suspectsDead(v.evict, rival.ID))
	if leader == p.self {
		if gone || rival == nil && !p.acceptor.hasPromised() {
			return true
		}
	}
	p.quietSince = cmp.Or(p.quietSince, p.now)
	patience := p.cfg.HeartbeatLimit + p.stagger()
	trusted := rival != nil && !gone && !suspects(v.evict, rival.ID)
	wasProposing := p.acceptor.hasPromised() && int(p.acceptor.promised.Slot) == p.self.Slot // the others wait for it
	if !trusted && (leader == p.self || wasProposing) {
		patience = min(p.roundTime()<<min(p.tries, 6), p.cfg.HeartbeatLimit) + p.stagger()
	}
	p.takeoverAt = p.quietSince + patience
	return p.now >= p.takeoverAt && !p.judge.standsDown()
}

// start begins a ballot for a verdict, in place of the running one.
func (p *proposer) start(v verdict) {
	x := prepare{Suspects: v.evict}
	for _, request := range v.cuts {
		x.Groups = append(x.Groups, request.Group)
	}
	p.sendPrepare(x)
}

// sendPrepare begins a ballot. It assigns a new ballot number to x, and adds the groups that contain a suspect or a joiner.
func (p *proposer) sendPrepare(x prepare) {
	if p.attempt == nil {
		clear(p.askedAt) // restart the timers: a member that was following another proposer has not been slow to answer us
	}
	p.tries++
	p.highest = Ballot{p.highest.Num + 1, uint16(p.self.Slot)}
	p.quietSince, p.takeoverAt = 0, 0
	named := ranksOf(x.Joiners)
	for _, s := range x.Suspects {
		named.Add(s.ID.Slot)
	}
	x.header, x.Ballot, x.Groups = p.header(), p.highest, p.groups.containing(x.Groups, named)
	p.attempt = &attempt{prepare: x, startedAt: p.now, phaseAt: p.now, retryAt: p.now + p.roundTime()/2}
	p.attempt.keepAliveAt, p.attempt.resendAt = p.now+p.cfg.HeartbeatLimit/4, p.repeatAt(p.now)
	for _, m := range p.view.Members {
		if !p.detector.isDead(m.ID) {
			p.askedAt[m.Slot] = cmp.Or(p.askedAt[m.Slot], p.now)
			p.send(m.ID, x)
		}
	}
}

func (p *proposer) onPromise(from ID, x promise) {
	p.detector.onReports(x.Reports)
	for _, id := range x.Gone {
		p.detector.onReportedDead(id)
	}
	a := p.attempt
	if a == nil || x.Ballot != a.ballot() || a.accepting {
		return
	}
	delete(p.askedAt, from.Slot)
	i, repeated := slices.BinarySearchFunc(a.promises, from, func(r receivedPromise, id ID) int { return cmp.Compare(r.from.Slot, id.Slot) })
	if repeated { // a repeated promise may carry fewer proxy votes than the first, so count all votes again
		a.promises[i].promise = x
		a.votes = Set{}
		for _, r := range a.promises {
			p.countVotes(r.from, r.Dead)
		}
	} else {
		a.promises = slices.Insert(a.promises, i, receivedPromise{from, x})
		a.promised.Add(from.Slot)
		p.countVotes(from, x.Dead)
	}
	if a.prior.Less(x.Accepted) {
		a.prior, a.priorVal = x.Accepted, x.Value
	}
}

func (p *proposer) onAccepted(from ID, x accepted) {
	if a := p.attempt; a != nil && a.accepting && x.Ballot == a.ballot() {
		p.countVotes(from, x.Dead)
	}
}

// countVotes adds a member's own vote, and its proxy votes for dead members of its host.
func (p *proposer) countVotes(voter ID, dead []ID) {
	p.attempt.votes.Add(voter.Slot)
	for _, id := range dead {
		if m := p.member(id); m != nil && m.Host == p.member(voter).Host {
			p.attempt.votes.Add(id.Slot)
		}
	}
}

// onNack gives up our ballot, because an acceptor has promised a higher one.
func (p *proposer) onNack(x nack) {
	p.see(x.Promised)
	if p.attempt != nil && p.attempt.ballot() == x.Ballot {
		p.attempt = nil
		p.postponeTakeover()
	}
}

// onWitnessed counts the vote of the witness. If the witness has accepted a value, onWitnessed commits and returns it. That value is
// chosen, because the witness is asked to accept only after exactly half of the members have.
func (p *proposer) onWitnessed(e Witnessed) (chosen *Value) {
	r := p.witness.onAnswer(e)
	if r == nil {
		return nil
	}
	p.see(r.Promised)
	switch a := p.attempt; {
	case r.Accepted != (Ballot{}) && (a == nil || !a.accepting):
		p.detector.broadcast(commit{r.Value})
		return &r.Value
	case a == nil:
	case a.ballot().Less(r.Promised):
		p.onNack(nack{p.header(), a.ballot(), r.Promised})
	case a.accepting && r.Accepted == a.ballot(), !a.accepting && r.Promised == a.ballot():
		a.witnessVoted = true
	}
	return nil
}

// hasQuorum reports whether a ballot is running, and its current phase has enough votes.
func (p *proposer) hasQuorum() bool {
	return p.attempt != nil && p.enough(p.attempt.votes, p.attempt.witnessVoted)
}

// isTied reports whether the vote of the witness would complete the current phase.
func (p *proposer) isTied() bool {
	return p.cfg.Witness && p.attempt != nil && exactlyHalf(p.view, p.attempt.votes) && !p.hasQuorum()
}

// needsWitness reports whether the phase is tied, and the missing members are unresponsive or have had BallotTimeout to vote.
func (p *proposer) needsWitness() bool {
	if !p.isTied() {
		return false
	}
	return p.now-p.attempt.phaseAt >= p.cfg.BallotTimeout || !p.anyResponsive(p.all.Minus(p.attempt.votes))
}

func (p *proposer) anyResponsive(ranks Set) bool {
	for rank := ranks.Next(0); rank >= 0; rank = ranks.Next(rank + 1) {
		if p.detector.responsive(p.at(rank).ID) {
			return true
		}
	}
	return false
}

// advance takes the next step of the running ballot, and reports whether there was one. If the step has chosen the next view, it
// returns that value too, and the caller must install it.
func (p *proposer) advance(v verdict) (advanced bool, chosen *Value) {
	a := p.attempt
	switch {
	case !p.hasQuorum():
		p.askWitness()
	case a.accepting:
		p.detector.broadcast(commit{a.value}) // also to the evicted members, which learn of their eviction from it
		return true, &a.value
	case a.prior != (Ballot{}):
		p.sendAccept(a.priorVal) // Paxos requires this value, because it may have been chosen already
		return true, nil
	default:
		advanced = p.proposeOwnValue(v)
	}
	if !advanced {
		p.retry()
		p.keepAlive()
	}
	return advanced, nil
}

func (p *proposer) askWitness() {
	a := p.attempt
	if !p.needsWitness() {
		return
	}
	if a.accepting {
		p.witness.requestVote(a.ballot(), &a.value)
	} else {
		p.witness.requestVote(a.ballot(), nil)
	}
}

// proposeOwnValue runs when a quorum has promised, and none of its members has accepted a value. It does one of three things: it proposes a
// value for the current verdict, starts a new ballot that names more suspects, or stands down. It returns false if it must wait for more
// promises or reports.
func (p *proposer) proposeOwnValue(v verdict) bool {
	a, limit := p.attempt, p.cfg.HeartbeatLimit
	if !a.prepare.closesGroupsFor(v) || a.admits() && (!v.isEmpty() || p.now-a.startedAt > limit) {
		p.start(v) // evictions come before admissions
		return true
	}
	if a.admits() && a.promised != p.all {
		return false // an admission needs every member's promise that it is waiting in the Boundary
	}
	for _, s := range v.evict {
		if s.ID == p.self && s.Kind == CauseLink {
			p.attempt = nil
			p.judge.standDown(s.Why)
			p.reporter.publish(p.judge.leader(v), p.acceptor.promised, p.pendingSince)
			return true
		}
	}
	if v.isEmpty() && p.judge.linkBrokeWithin(limit/4) || p.expectsEvidence() {
		return false
	}
	value, unknown := planValue(p.view, a.promises, intent{v.evict, v.cuts, a.prepare.Joiners, a.prepare.At})
	if p.suspectSlow(unknown) {
		p.start(p.verdict())
		return true
	}
	if !unknown.Empty() {
		return false
	}
	if value.Stay.Empty() && len(value.New) == 0 {
		value.Cuts = nil // all members have left
	}
	p.sendAccept(value)
	return true
}

// closesGroupsFor reports whether this prepare has closed all groups for which a verdict needs a cut.
func (x *prepare) closesGroupsFor(v verdict) bool {
	for _, s := range v.evict {
		if !suspects(x.Suspects, s.ID) {
			return false
		}
	}
	for _, request := range v.cuts {
		if !slices.Contains(x.Groups, request.Group) {
			return false
		}
	}
	return true
}

// expectsEvidence reports whether the proposer should wait for more promises or reports, although a quorum has promised.
//
// It first gives the responsive members one round trip to promise. After that, it tries to compute a value only at each retry, because
// that is costly in a large world. It waits longer while another member still hears a silent suspect, since members notice a dead host at
// different times.
func (p *proposer) expectsEvidence() bool {
	a, d := p.attempt, p.detector
	elapsed := p.now - a.startedAt
	if (elapsed < p.roundTime() || p.now < a.retryAt) && p.anyResponsive(p.all.Minus(a.promised)) {
		return true
	}
	if p.judge.hasStoodDown() || elapsed >= p.cfg.HeartbeatLimit/4 {
		return false
	}
	return slices.ContainsFunc(a.prepare.Suspects, func(s suspicion) bool {
		return s.Kind == CauseSilent && d.isSilent(s.ID) && d.hearer(s.ID.Slot) != nil
	})
}

// suspectSlow suspects those of the given ranks whose promise is overdue, and reports whether there are any. It suspects nobody while a
// broken link or an outage could still explain the delay.
func (p *proposer) suspectSlow(ranks Set) (found bool) {
	if p.detector.inGrace() || p.judge.linkBrokeWithin(p.cfg.HeartbeatLimit) {
		return false
	}
	for rank := ranks.Next(0); rank >= 0; rank = ranks.Next(rank + 1) {
		if rank != p.self.Slot && p.isOverdue(rank) {
			p.judge.suspectSlow(p.at(rank).ID)
			found = true
		}
	}
	return found
}

// isOverdue reports whether a member has not answered our prepare for HeartbeatLimit. That time restarts whenever data moves on its
// link, since the prepare or the promise may be queued behind the data.
func (p *proposer) isOverdue(rank int) bool {
	asked, ok := p.askedAt[rank]
	since := max(asked, min(p.detector.carried[rank], asked+maxExtensions*p.cfg.HeartbeatLimit))
	return ok && p.now-since >= p.cfg.HeartbeatLimit
}

// awaitsPromises reports whether a member has not answered the running ballot's prepare.
func (p *proposer) awaitsPromises() bool { return p.attempt != nil && len(p.askedAt) > 0 }

// sendAccept begins the second phase.
func (p *proposer) sendAccept(v Value) {
	a := p.attempt
	a.accepting, a.value = true, v
	a.phaseAt, a.votes, a.witnessVoted = p.now, Set{}, false
	a.retryAt, a.resendAt = p.now+5*p.cfg.BallotTimeout, p.repeatAt(p.now)
	for _, m := range p.view.Members {
		if !p.detector.isDead(m.ID) {
			p.send(m.ID, accept{p.header(), a.ballot(), v})
		}
	}
}

// retry sets the next time at which the ballot is considered, and repeats the requests that have long had no answer.
func (p *proposer) retry() {
	a := p.attempt
	if p.now < a.retryAt {
		return
	}
	interval := p.roundTime() / 2
	if a.accepting {
		interval = 5 * p.cfg.BallotTimeout
	}
	a.retryAt = p.now + max(interval, p.backOff(a.startedAt))
	if p.now < a.resendAt {
		return
	}
	a.resendAt = p.repeatAt(a.phaseAt)
	for _, m := range p.view.Members {
		switch {
		case p.detector.isDead(m.ID):
		case a.accepting && !a.votes.Has(m.Slot):
			p.detector.resend(m.ID, accept{p.header(), a.ballot(), a.value})
		case !a.accepting && !a.promised.Has(m.Slot) && m.ID != p.self:
			p.detector.resend(m.ID, a.prepare)
		}
	}
}

// keepAlive tells the members of a slow ballot that it is still running, so that they do not take over. That includes
// those that have not answered, since a link may be broken in one direction only.
func (p *proposer) keepAlive() {
	a := p.attempt
	if p.now < a.keepAliveAt {
		return
	}
	a.keepAliveAt = p.now + p.cfg.HeartbeatLimit/4
	for _, m := range p.view.Members {
		if m.ID != p.self && !p.detector.isDead(m.ID) {
			p.detector.resend(m.ID, keepAlive{p.header(), a.ballot()})
		}
	}
}

// due returns the next time at which a pending view change needs a step, or 0.
func (p *proposer) due() Time {
	a := p.attempt
	switch {
	case p.pendingSince == 0:
		return 0
	case a == nil:
		return earliest(p.reporter.resendAt, max(p.takeoverAt, p.judge.standDownUntil))
	case p.needsWitness():
		return earliest(p.reporter.resendAt, a.retryAt, a.keepAliveAt, p.witness.due())
	case p.isTied():
		return earliest(p.reporter.resendAt, a.retryAt, a.keepAliveAt, a.phaseAt+p.cfg.BallotTimeout)
	}
	return earliest(p.reporter.resendAt, a.retryAt, a.keepAliveAt)
}

func (p *proposer) newEpoch() {
	p.attempt, p.highest = nil, Ballot{Num: ballotBase(p.view.Epoch)}
	p.setPending(false)
	clear(p.askedAt)
	p.witness.newEpoch()
}
