package fault

import (
	"fmt"
	"slices"
)

// admitter is the leader's part in an admission. It collects the joiners' requests, brings all members to the same Boundary, and then
// has the proposer run a ballot that adds the joiners. The package comment has the messages.
//
// An admission runs only while no other view change is pending, and may be abandoned at any time before its ballot. Joiners repeat
// their requests, so nothing is lost by that.
type admitter struct {
	*env
	log      *viewLog
	judge    *judge
	acceptor *acceptor
	proposer *proposer

	requests  []joinRequest
	admission *admission // the admission in progress, or nil
	lastToken uint64
	nextAt    Time    // no admission starts before this time
	timeouts  int     // how many admissions were abandoned because a member did not reach the Boundary; each doubles the next one's time limit
	evicted   []Nonce // joiners that other members know as former members; they were evicted before this process joined
}

type joinRequest struct {
	Member       // Slot is the requested rank, or -1 for any
	askedAt Time // when the joiner last sent its request
}

// admission is one attempt to admit a set of joiners.
type admission struct {
	token   uint64
	joiners []Member // the joiners, with the ranks and incarnations that they will get

	counts   map[int]uint64 // by rank: how many Boundaries the member has entered
	boundary uint64         // the Boundary at which the joiners enter; 0 until all counts are known
	ready    Set            // the members that have reported that they wait in that Boundary

	blockedSince Time // when the admission began; once the Boundary is chosen, when the first caller began to wait there, or 0
	askedAt      Time // when any of the joiners last sent its request
	resendAt     Time
}

// WasMember is the prefix of Refused.Reason if a joiner is refused only because it has been a member before. The process can join again
// with a new nonce.
const WasMember = "this process was a member "

const evictedUnaware = "but was evicted before it learned of its admission"

// onJoin handles a joiner's request. epoch identifies the view to whose members the joiner has links. A member that is not the leader
// forwards the request to the leader.
func (a *admitter) onJoin(p Member, epoch uint64) {
	if i := slices.IndexFunc(a.view.Members, func(m Member) bool { return m.Nonce == p.Nonce }); i >= 0 {
		a.log.welcomeAgain(a.view.Members[i], epoch)
		return
	}
	switch eviction := a.log.evictionOf(p.Nonce); {
	case eviction != nil:
		a.refuseEvicted(p, fmt.Sprintf("until epoch %d (%s)", eviction.value.Epoch, eviction.value.Why))
		return
	case slices.Contains(a.evicted, p.Nonce):
		a.refuseEvicted(p, evictedUnaware)
		return
	case epoch < a.view.Epoch:
		a.emit(Send{Nonce: p.Nonce, Msg: Stale{a.view}})
		return
	case epoch > a.view.Epoch:
		return // dropping the request is safe, because the joiner repeats it
	}
	leader := a.judge.leader(a.proposer.verdict())
	switch {
	case leader != a.self:
		a.send(leader, forwardedJoin{a.header(), p})
	case p.Slot >= a.view.Capacity:
		a.refuse(p, fmt.Sprintf("rank %d does not exist: the capacity is %d ranks", p.Slot, a.view.Capacity))
	default:
		a.recordRequest(p)
	}
}

// recordRequest stores or renews a request. If the requested rank has a member, a view change evicts that member first.
func (a *admitter) recordRequest(p Member) {
	if i := a.requestOf(p.Nonce); i >= 0 {
		a.requests[i].askedAt = a.now
	} else {
		a.requests = append(a.requests, joinRequest{p, a.now})
	}
	if r := a.admission; r != nil && slices.ContainsFunc(r.joiners, func(m Member) bool { return m.Nonce == p.Nonce }) {
		r.askedAt = a.now
	}
	if holder := a.at(p.Slot); holder != nil {
		a.judge.suspectReplaced(holder.ID)
	}
}

// requestOf returns the index of a joiner's request, or -1.
func (a *admitter) requestOf(n Nonce) int {
	return slices.IndexFunc(a.requests, func(r joinRequest) bool { return r.Nonce == n })
}

// refuseEvicted refuses a joiner that was a member before. It may join again with a new nonce, unless another process has taken its rank.
func (a *admitter) refuseEvicted(p Member, when string) {
	if a.at(p.Slot) != nil {
		a.refuse(p, fmt.Sprintf("another process is rank %d now: this one was a member %s", p.Slot, when))
		return
	}
	a.refuse(p, WasMember+when+": it will ask again as a new process")
}

func (a *admitter) refuse(p Member, why string) {
	a.emit(Send{Nonce: p.Nonce, Msg: Refused{why}})
	a.requests = slices.DeleteFunc(a.requests, func(r joinRequest) bool { return r.Nonce == p.Nonce })
}

// advance starts, maintains or abandons an admission. pending tells whether another view change is pending, which takes precedence.
func (a *admitter) advance(leader ID, pending bool) {
	a.requests = slices.DeleteFunc(a.requests, func(r joinRequest) bool {
		return a.now-r.askedAt >= a.cfg.HeartbeatLimit || slices.ContainsFunc(a.view.Members, func(m Member) bool { return m.Nonce == r.Nonce })
	})
	switch r, ballot := a.admission, a.proposer.attempt; {
	case r == nil:
		if leader == a.self && !pending && ballot == nil && len(a.requests) > 0 && a.now >= a.nextAt {
			a.start()
		}
	case leader != a.self || pending && (ballot == nil || !ballot.admits()):
		a.abandon("the view is changing")
	case ballot == nil:
		a.maintain()
	case a.now >= r.resendAt: // the proposer now sends the messages; only move the timer, so that it does not fire again at once
		r.resendAt = a.now + a.cfg.HeartbeatLimit/2
	}
}

// assignRanks returns the joiners that can be admitted now, each with its rank and incarnation. It refuses those for which no rank is
// free.
func (a *admitter) assignRanks() (joiners []Member) {
	taken := a.all
	for _, r := range slices.Clone(a.requests) {
		p := r.Member
		if p.Slot < 0 {
			p.Slot = 0
			for p.Slot < a.view.Capacity && taken.Has(p.Slot) {
				p.Slot++
			}
			if p.Slot >= a.view.Capacity {
				a.refuse(r.Member, fmt.Sprintf("no rank is free: %d of %d ranks (the capacity) have a member", taken.Len(), a.view.Capacity))
				continue
			}
		}
		if taken.Has(p.Slot) {
			continue // the rank is taken by a member or an earlier joiner; a later admission handles this request
		}
		taken.Add(p.Slot)
		p.Inc = 1
		if p.Slot < len(a.view.Incs) {
			p.Inc = a.view.Incs[p.Slot] + 1
		}
		joiners = append(joiners, p)
	}
	sortByRank(joiners)
	return joiners
}

// start asks all members to stop in their next Boundary.
func (a *admitter) start() {
	joiners := a.assignRanks()
	if len(joiners) == 0 {
		return
	}
	a.lastToken++
	a.admission = &admission{
		token: a.lastToken, joiners: joiners, counts: map[int]uint64{},
		blockedSince: a.now, askedAt: a.now, resendAt: a.now + a.cfg.HeartbeatLimit/2,
	}
	a.sendHold()
}

// sendHold sends the request of the admission's current step to all members.
func (a *admitter) sendHold() {
	if r := a.admission; r.boundary == 0 {
		a.sendAll(holdRequest{a.header(), r.token, ranksOf(r.joiners)})
	} else {
		a.sendAll(holdAt{a.header(), r.token, r.boundary})
	}
}

// maintain repeats the message of the admission's current step. It abandons the admission if the joiners have stopped asking, or if the
// members' callers have waited for too long.
func (a *admitter) maintain() {
	r := a.admission
	limit := a.cfg.HeartbeatLimit << min(a.timeouts, 5)
	sameProcess := func(x, y Member) bool { return x.Nonce == y.Nonce }
	switch {
	case a.now-r.askedAt >= a.cfg.HeartbeatLimit:
		a.abandon("the joining process stopped asking")
	case r.boundary != 0 && r.blockedSince == 0 && !slices.EqualFunc(a.assignRanks(), r.joiners, sameProcess):
		a.start() // no caller is waiting yet, so the request can simply be replaced by one with the present joiners
		if a.admission == r {
			a.abandon("no joining process is left")
		}
	case a.lasted(r.blockedSince, limit):
		a.timeouts++
		if r.boundary == 0 {
			a.abandon(fmt.Sprintf("%d of %d members did not answer in %v", len(a.view.Members)-len(r.counts), len(a.view.Members), limit))
		} else {
			a.abandon(fmt.Sprintf("ranks %v did not reach Boundary %d in %v", a.all.Minus(r.ready).Slots(), r.boundary, limit))
		}
	case a.now >= r.resendAt:
		r.resendAt = a.now + a.cfg.HeartbeatLimit/4
		a.sendHold()
	}
}

func (a *admitter) abandon(why string) {
	a.sendAll(holdRelease{a.header(), a.admission.token})
	a.admission, a.nextAt = nil, a.now+a.cfg.HeartbeatLimit/4
	a.note("the join is postponed: %s", why)
}

// onCount chooses the Boundary once all counts are known: the first one that no member has entered.
func (a *admitter) onCount(from ID, x boundaryCount) {
	r := a.admission
	if r == nil || r.token != x.Token || a.proposer.attempt != nil {
		return
	}
	r.counts[from.Slot] = max(r.counts[from.Slot], x.Count)
	boundary := r.boundary
	if boundary == 0 && len(r.counts) == len(a.view.Members) {
		for _, count := range r.counts {
			boundary = max(boundary, count+1)
		}
	}
	passed := x.Count > r.boundary || x.Count == r.boundary && x.Passed
	if r.boundary != 0 && passed {
		boundary = x.Count + 1
	}
	if boundary != r.boundary {
		r.boundary, r.ready, r.blockedSince = boundary, Set{}, 0
		a.sendHold()
	}
}

// onReady starts the ballot when all members wait in the Boundary.
func (a *admitter) onReady(from ID, x holdReady) {
	r := a.admission
	if r == nil || r.token != x.Token || r.boundary != x.At || a.proposer.attempt != nil {
		return
	}
	r.blockedSince = a.heldSince(true, r.blockedSince)
	r.ready.Add(from.Slot)
	if r.ready != a.all || a.acceptor.hasPromised() {
		return
	}
	stillAsking := slices.DeleteFunc(slices.Clone(r.joiners), func(p Member) bool { return a.requestOf(p.Nonce) < 0 })
	verdict := a.proposer.verdict()
	if len(stillAsking) > 0 && verdict.isEmpty() { // otherwise advance abandons the admission
		a.proposer.sendPrepare(prepare{Token: r.token, At: r.boundary, Joiners: stillAsking})
	}
}

// onRefused abandons the admission, because a member has left the Boundary or knows that a joiner was evicted.
func (a *admitter) onRefused(from ID, x holdRefused) {
	r := a.admission
	if r == nil || r.token != x.Token {
		return
	}
	for _, p := range r.joiners {
		if slices.Contains(x.Gone, p.Nonce) && !slices.Contains(a.evicted, p.Nonce) {
			a.evicted = append(a.evicted, p.Nonce)
			a.refuseEvicted(p, evictedUnaware)
		}
	}
	switch ballot := a.proposer.attempt; {
	case ballot == nil:
		a.abandon(fmt.Sprintf("rank %d went on", from.Slot))
	// other members have promised the ballot and closed their groups, so a view change must follow to reopen them
	case !ballot.accepting && ballot.admits():
		a.proposer.start(a.proposer.verdict())
	}
}

// due returns the next time at which advance has something to do, or 0.
func (a *admitter) due() Time {
	switch {
	case a.admission != nil:
		return a.admission.resendAt
	case len(a.requests) > 0 && a.proposer.pendingSince == 0:
		return max(a.nextAt, a.now+a.cfg.BallotTimeout)
	}
	return 0
}

// newEpoch ends the admission in progress. If it has succeeded, other waiting joiners have no links to the new members, so their requests
// are dropped. They must connect and ask again.
func (a *admitter) newEpoch(v *Value) {
	a.admission = nil
	if v.At != 0 {
		for _, r := range a.requests {
			if !slices.ContainsFunc(a.view.Members, func(m Member) bool { return m.Nonce == r.Nonce }) {
				a.emit(Send{Nonce: r.Nonce, Msg: Stale{a.view}})
			}
		}
		a.requests, a.timeouts = nil, 0
	}
}
