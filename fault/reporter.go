package fault

import "slices"

// reporter sends this process's report, and those that it has received, to the members that may propose the next view. Passing the
// others' reports on lets a proposer learn of members that it cannot reach itself.
type reporter struct {
	*env
	detector *detector
	judge    *judge

	own      report // the latest version of this process's report
	upToDate Set    // the members that have been sent all reports, except for the changes in reportTable.changed
	resendAt Time   // when to send all reports again

	owesWithdrawal bool // a silent member is heard again, and the others have not been told
	withdrawAt     Time // the earliest time of the next withdrawal
}

func newReporter(e *env, d *detector, j *judge) *reporter {
	return &reporter{env: e, detector: d, judge: j, own: report{From: e.self}}
}

// refresh updates this process's report, and increments its number if the contents have changed.
func (r *reporter) refresh() {
	own := r.judge.ownReport()
	if !own.sameContents(&r.own) {
		own.N = r.own.N + 1
		r.own = own
		r.detector.reports.changed.Add(r.self.Slot)
	}
}

// current returns all reports, our own first. The caller owns the slice.
func (r *reporter) current() []report {
	return append([]report{r.own}, r.detector.reports.byRank...)
}

// publish sends the reports to the leader, and to the proposer of the promised ballot. While a view change is pending, it repeats them
// ever more rarely.
//
// A member that is up to date gets only the reports that have changed. When a host dies, every member sends a new report for each rank of
// that host, and passing on all reports each time would fill the link for seconds.
func (r *reporter) publish(leader ID, promised Ballot, pendingSince Time) {
	d := r.detector
	r.refresh()
	r.withdraw()
	if pendingSince != 0 && r.now >= r.resendAt {
		r.upToDate = r.upToDate.And(d.awaited) // do not resend to members that are unreachable, on whose links the repeats would pile up
		r.resendAt = r.repeatAt(pendingSince)
	}
	if r.own.N == 0 && len(d.reports.byRank) == 0 {
		return
	}
	recipients := SetOf(leader.Slot)
	if promised != (Ballot{}) {
		recipients.Add(int(promised.Slot))
	}
	wasUpToDate, changed := r.upToDate, d.reports.changed
	if !none(changed) {
		r.upToDate, d.reports.changed = Set{}, Set{}
	}
	for rank := recipients.Next(0); rank >= 0; rank = recipients.Next(rank + 1) {
		p := r.at(rank)
		if p == nil || p.ID == r.self || r.upToDate.Has(rank) || d.isDead(p.ID) {
			continue
		}
		r.upToDate.Add(rank)
		reports := r.current()
		if wasUpToDate.Has(rank) {
			reports = slices.DeleteFunc(reports, func(x report) bool { return !changed.Has(x.From.Slot) })
		}
		r.send(p.ID, reportBatch{r.header(), reports})
	}
}

// withdraw tells all members that silences have ended. Any of them may hold an older report, and newer ones go
// only to proposers. If this process died later, that report would pass for one end of a broken link, and the
// healthy member at the other end could be evicted.
//
// After an outage all members are heard again within moments, so withdrawals are combined.
func (r *reporter) withdraw() {
	if !r.owesWithdrawal || r.now < r.withdrawAt {
		return
	}
	r.owesWithdrawal, r.withdrawAt = false, r.now+r.cfg.HeartbeatLimit/4
	for _, p := range r.view.Members {
		if p.ID != r.self && r.detector.responsive(p.ID) { // a silent member is told when it is heard again
			r.send(p.ID, withdrawal{r.own.N, r.own.Silent})
		}
	}
}

// due returns the time of the next withdrawal, or 0.
func (r *reporter) due() Time {
	if !r.owesWithdrawal {
		return 0
	}
	return r.withdrawAt
}

// newEpoch makes the reporter send this process's report again, because the other members drop all requests when a view is installed.
func (r *reporter) newEpoch() {
	r.upToDate, r.resendAt = Set{}, 0
	if r.own.N > 0 {
		r.own.N++
	}
}
