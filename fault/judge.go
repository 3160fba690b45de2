package fault

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// verdict is what the next view change should do, according to one member.
type verdict struct {
	evict []suspicion  // sorted by rank, one for each member
	cuts  []cutRequest // sorted by group, one for each group
}

func (v verdict) isEmpty() bool { return len(v.evict)+len(v.cuts) == 0 }

// judge turns evidence into a verdict. It combines the detector's evidence with the requests of this process and of the other members. A
// verdict is computed anew each time, so a silent member that is heard again in time is not evicted. A wrong verdict can cost a healthy
// rank, but never agreement: the members act only on a value that a ballot has chosen.
type judge struct {
	*env
	detector *detector
	groups   *groupTable

	// These fields are this process's requests for its own eviction.
	leaving     bool
	abortReason string

	// These suspicions last until the end of the epoch.
	late     []suspicion // members that missed the timeout of an operation
	outvoted []suspicion // members that are out of step; after a loss, an expert may need them
	replaced []suspicion // members whose rank a joiner has asked for
	slow     []suspicion // members that did not answer this process's prepare; other members are not told of these

	mistaken []suspicion // joiners that have failed their probation; kept until they are evicted

	brokenSince Time // when it became known that two live members have no link; 0: all links work

	// If a proposer finds that it must be evicted itself because of its broken links, it stands down. It cannot reach all members, so
	// another one should propose.
	standDownUntil  Time   // until when it leaves the ballots to others; 0: it has not stood down in this epoch
	standDownReason string // the reason that it reports to the others until then
}

// ownReport returns all evidence and requests of this process.
func (j *judge) ownReport() report {
	r := j.detector.report()
	r.Suspects = append(r.Suspects, j.late...)
	r.Suspects = append(r.Suspects, j.replaced...)
	r.Suspects = append(r.Suspects, j.mistaken...)
	r.Suspects = append(r.Suspects, j.outvoted...)
	if j.leaving {
		r.Suspects = append(r.Suspects, suspicion{ID: j.self, Kind: CauseLeft, Why: fmt.Sprintf("rank %d left", j.self.Slot)})
	}
	if j.abortReason != "" {
		r.Suspects = append(r.Suspects, suspicion{ID: j.self, Kind: CauseAbort, Why: j.abortReason})
	}
	if j.standDownReason != "" {
		r.Suspects = append(r.Suspects, suspicion{ID: j.self, Kind: CauseLink, Why: j.standDownReason})
	}
	r.Fails = j.groups.requests()
	return r
}

// onAbort asks for a subgroup to fail. An abort of the world's group asks for the eviction of this process instead.
func (j *judge) onAbort(e Abort) {
	if e.Group == worldGroup {
		j.abortReason = cmp.Or(j.abortReason, fmt.Sprintf("rank %d aborted: %s", j.self.Slot, e.Reason))
	} else {
		j.failGroup(e.Group, e.Reason)
	}
}

// failGroup asks for any group to fail on all members.
func (j *judge) failGroup(group uint64, reason string) {
	if !j.groups.hasFailed(group) {
		j.groups.requestFailure(group, fmt.Sprintf("aborted by rank %d: %s", j.self.Slot, reason))
	}
}

func (j *judge) suspectLate(s suspicion) { j.late = appendSuspicion(j.late, s) }

// suspectJoiner asks for the eviction of a joiner on probation. why says what it and the others have called.
func (j *judge) suspectJoiner(id ID, why string) {
	if j.member(id) != nil {
		why = clip(fmt.Sprintf("rank %d %s: %s", id.Slot, waitfor.FailedProbation, why))
		j.mistaken = appendSuspicion(j.mistaken, suspicion{ID: id, Kind: CauseProbation, Why: why})
	}
}

// suspectOutOfStep asks for the eviction of an established member. why says where it and the others were.
func (j *judge) suspectOutOfStep(id ID, why string) {
	why = clip(fmt.Sprintf("rank %d %s: %s", id.Slot, waitfor.OutOfStep, why))
	j.outvoted = appendSuspicion(j.outvoted, suspicion{ID: id, Kind: CauseOutOfStep, Why: why})
}

func (j *judge) suspectReplaced(id ID) {
	j.replaced = appendSuspicion(j.replaced, suspicion{ID: id, Kind: CauseReplaced,
		Why: fmt.Sprintf("rank %d (incarnation %d) is replaced by a new process", id.Slot, id.Inc)})
}

func (j *judge) suspectSlow(id ID) {
	j.slow = append(j.slow, suspicion{ID: id, Kind: CauseSlow, Why: fmt.Sprintf(
		"rank %d did not respond to a view change for %v, and no rank on its host could answer for it", id.Slot, j.cfg.HeartbeatLimit)})
}

// forgiveSlow withdraws the suspicion that a member is slow, when its link has turned out to be the cause.
func (j *judge) forgiveSlow(id ID) {
	j.slow = slices.DeleteFunc(j.slow, func(s suspicion) bool { return s.ID == id })
}

// startGrace stops silence from counting against any member for a while.
func (j *judge) startGrace() {
	j.detector.startGrace()
	j.slow = nil
}

// appendSuspicion appends s, unless the list has a suspicion of the same member.
func appendSuspicion(list []suspicion, s suspicion) []suspicion {
	if suspects(list, s.ID) {
		return list
	}
	return append(list, s)
}

func suspects(list []suspicion, id ID) bool {
	return slices.ContainsFunc(list, func(s suspicion) bool { return s.ID == id })
}

func suspectsDead(list []suspicion, id ID) bool {
	return slices.ContainsFunc(list, func(s suspicion) bool { return s.ID == id && s.Kind == CauseDied })
}

// decide returns the current verdict. promises are those that this process has received for its own ballot, if it runs one. They may show
// that a late member has arrived meanwhile.
func (j *judge) decide(promises []receivedPromise) verdict {
	d := j.detector
	own := j.ownReport()
	reports := []*report{&own}
	for i := range d.reports.byRank {
		if r := &d.reports.byRank[i]; len(r.Suspects)+len(r.Fails) > 0 {
			reports = append(reports, r)
		}
	}
	silences := d.silences(&own)
	if j.brokenSince == 0 && len(j.slow)+len(d.gaveUp) == 0 && len(reports) == 1 && own.isEmpty() && silences == nil {
		return verdict{} // nothing to decide; this case must be fast, because decide runs for each message
	}

	var evict []suspicion
	var evicted Set
	add := func(s suspicion) {
		if evicted.Has(s.ID.Slot) || j.member(s.ID) == nil {
			return
		}
		if s.Kind == CauseSilent || s.Kind == CauseLink || s.Kind == CauseSlow {
			s.Why = cmp.Or(d.describeStall(s.ID.Slot, &own), s.Why)
		}
		evicted.Add(s.ID.Slot)
		evict = append(evict, s)
	}
	var reported [causeEnd]bool
	for _, r := range reports {
		for i := range r.Suspects {
			reported[r.Suspects[i].Kind] = true
		}
	}
	for cause := CauseDied; cause < causeEnd; cause++ { // a member with several causes is evicted for the first
		if !reported[cause] {
			continue
		}
		for _, r := range reports {
			for i := range r.Suspects {
				if s := &r.Suspects[i]; s.Kind == cause && !evicted.Has(s.ID.Slot) && j.upholds(s, r.From, silences, promises) {
					add(*s)
				}
			}
		}
	}
	for _, s := range slices.Concat(d.gaveUp, j.slow) {
		add(s)
	}
	for _, s := range j.judgeLinks(j.all.Minus(evicted), silences) {
		add(s)
	}
	slices.SortFunc(evict, func(a, b suspicion) int { return cmp.Compare(a.ID.Slot, b.ID.Slot) })
	return verdict{evict, j.mergeCutRequests(reports)}
}

// upholds reports whether a suspicion in a member's report justifies an eviction.
func (j *judge) upholds(s *suspicion, reporter ID, silences map[int]Set, promises []receivedPromise) bool {
	switch s.Kind {
	case CauseDied:
		return s.ID != j.self
	case CauseReplaced, CauseProbation, CauseOutOfStep:
		return true
	case CauseLeft, CauseAbort, CauseLink: // these count only if the suspect has reported them about itself
		return s.ID == reporter
	case CauseSilent:
		if reporter != j.self || j.detector.inGrace() {
			return false
		}
		// A silent member is alive if it reports that it does not hear us, or if another member hears it. The link is at fault then, and
		// judgeLinks decides whom to evict.
		unheard := silences[s.ID.Slot]
		return j.standDownFailed() || !unheard.Has(j.self.Slot) && j.detector.hearer(s.ID.Slot) == nil
	case CauseLate:
		return !hasArrived(s, promises)
	}
	return false
}

// hasArrived reports whether a late member's promise shows that it has reached the operation after all.
func hasArrived(s *suspicion, promises []receivedPromise) bool {
	for i := range promises {
		if promises[i].from != s.ID {
			continue
		}
		for _, g := range promises[i].Groups {
			if g.Group == s.Group && (waitfor.Reached{Op: g.Issued, Owes: g.Owes}).At(s.Seq) {
				return true
			}
		}
	}
	return false
}

// judgeLinks returns the members that must be evicted so that all remaining ones can reach each other. It waits a quarter of HeartbeatLimit
// after the first broken link is known, so that reports of other broken links can arrive.
func (j *judge) judgeLinks(remaining Set, silences map[int]Set) (evict []suspicion) {
	ranks := disconnected(remaining, silences)
	j.brokenSince = j.heldSince(len(ranks) > 0 && !j.detector.inGrace(), j.brokenSince)
	if !j.lasted(j.brokenSince, j.cfg.HeartbeatLimit/4) {
		return nil
	}
	for _, rank := range ranks {
		if rank != j.self.Slot || !j.standDownFailed() {
			evict = append(evict, suspicion{ID: j.at(rank).ID, Kind: CauseLink,
				Why: fmt.Sprintf("rank %d and others cannot reach each other, and it has the fewest working links", rank)})
		}
	}
	return evict
}

// linkBrokeWithin reports whether a link is broken, and has been for less than d.
func (j *judge) linkBrokeWithin(d Time) bool { return j.brokenSince != 0 && j.now-j.brokenSince < d }

// disconnected returns the ranks to evict so that the others are fully connected. silences is the result of detector.silences.
//
// A link is broken if both of its ends report the other as silent. Of the ranks with a broken link, the one with the fewest working links
// goes first, or the highest rank on a tie. When the working links are counted, a link does not count if either end reports the other as
// silent.
func disconnected(ranks Set, silences map[int]Set) (evict []int) {
	misses := func(a, b int) bool {
		unheard := silences[a]
		return unheard.Has(b)
	}
	anyBroken := false
	for a, unheard := range silences {
		if anyBroken || !ranks.Has(a) {
			continue
		}
		unheard = unheard.And(ranks)
		for b := unheard.Next(0); b >= 0 && !anyBroken; b = unheard.Next(b + 1) {
			anyBroken = misses(b, a)
		}
	}
	for anyBroken {
		worst, fewest := -1, 0
		remaining := ranks.Slots()
		for _, a := range remaining {
			broken, working := false, 0
			for _, b := range remaining {
				if a == b {
					continue
				}
				ab, ba := misses(a, b), misses(b, a)
				broken = broken || ab && ba
				if !ab && !ba {
					working++
				}
			}
			if broken && (worst < 0 || working <= fewest) {
				worst, fewest = a, working
			}
		}
		if worst < 0 {
			break
		}
		evict = append(evict, worst)
		ranks.Del(worst)
	}
	return evict
}

// mergeCutRequests combines the requests of all reports into one for each group that has not failed yet.
func (j *judge) mergeCutRequests(reports []*report) (merged []cutRequest) {
	for _, r := range reports {
		for _, request := range r.Fails {
			if j.groups.hasFailed(request.Group) {
				continue
			}
			i := slices.IndexFunc(merged, func(x cutRequest) bool { return x.Group == request.Group })
			if i < 0 {
				merged = append(merged, request)
				continue
			}
			merged[i].Why = cmp.Or(merged[i].Why, request.Why)
			merged[i].Departing = merged[i].Departing.Or(request.Departing)
		}
	}
	slices.SortFunc(merged, func(a, b cutRequest) int { return cmp.Compare(a.Group, b.Group) })
	return merged
}

// leader returns the member that should propose the next view: the lowest rank that is neither to be evicted nor silent. If there
// is none, as when all members leave, it is the lowest rank that is alive.
func (j *judge) leader(v verdict) ID {
	for _, excludes := range []func([]suspicion, ID) bool{suspects, suspectsDead} {
		for _, p := range j.view.Members {
			if !excludes(v.evict, p.ID) && !j.detector.isSilent(p.ID) && (p.ID != j.self || !j.standsDown()) {
				return p.ID
			}
		}
	}
	return j.self
}

// standDown asks the other members to evict this process, and leaves the next ballot to them for HeartbeatLimit.
func (j *judge) standDown(why string) {
	j.standDownUntil, j.standDownReason = j.now+j.cfg.HeartbeatLimit, why
}

func (j *judge) standsDown() bool { return j.now < j.standDownUntil }

func (j *judge) hasStoodDown() bool { return j.standDownUntil != 0 }

// standDownFailed reports whether this process has stood down, but no other member has evicted it in time. It then concludes that the
// members which it does not hear are really gone.
func (j *judge) standDownFailed() bool { return j.hasStoodDown() && !j.standsDown() }

// expireStandDown withdraws the request for our own eviction when its time is over.
func (j *judge) expireStandDown() {
	if !j.standsDown() {
		j.standDownReason = ""
	}
}

// due returns the time at which judgeLinks stops waiting, or 0.
func (j *judge) due() Time {
	if wait := j.cfg.HeartbeatLimit / 4; j.linkBrokeWithin(wait) {
		return j.brokenSince + wait
	}
	return 0
}

func (j *judge) newEpoch() {
	j.late, j.replaced, j.slow = nil, nil, nil
	j.outvoted = nil
	j.mistaken = slices.DeleteFunc(j.mistaken, func(s suspicion) bool { return j.member(s.ID) == nil })
	j.standDownUntil, j.standDownReason = 0, ""
}
