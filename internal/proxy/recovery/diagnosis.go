package recovery

import (
	"regexp"
	"slices"
	"time"
)

const (
	// maxRetries is how many retries a rank may undo by faulting again within cureTime.
	maxRetries = 3
	cureTime   = time.Minute
)

// diagnosis finds the ranks that live, but that no retry will cure, as after an ECC error. A removal is permanent, so the ranks'
// statuses must single such a rank out.
type diagnosis struct {
	cured    time.Time   // when the last pause ended
	relapses map[int]int // by rank: how many pauses in a row have pointed to it, before this one

	// The current pause.
	first  []int            // the ranks that had faulted when it was first seen
	masked []int            // the ranks that most others have masked
	failed map[int][]string // by rank: the retries that have failed there with an error of its own
}

// secondary matches the errors of a rank that has only waited for another one.
var secondary = regexp.MustCompile(`(?i)vote failed|not all engines|time[d ]*out|connection (closed|reset|refused)|status is|in progress`)

func numbers(members []Rank, chosen func(Rank) bool) (ranks []int) {
	for _, r := range members {
		if chosen(r) {
			ranks = append(ranks, r.Rank)
		}
	}
	return ranks
}

// observe takes the statuses of a paused group, which began with size ranks.
func (d *diagnosis) observe(now time.Time, members []Rank, size int) {
	if d.failed == nil {
		d.failed = map[int][]string{}
		if now.Sub(d.cured) > cureTime {
			d.relapses = nil
		}
	}
	if d.first == nil {
		d.first = numbers(members, func(r Rank) bool { return r.faulted() })
	}
	votes := map[int]int{}
	for _, r := range members {
		for _, rank := range r.suspects(size) {
			votes[rank]++
		}
		round, _ := parseID(r.Round)
		ownError := round.Kind == Retry && r.Error != "" && !secondary.MatchString(r.Error)
		if ownError && !slices.Contains(d.failed[r.Rank], r.Round) {
			d.failed[r.Rank] = append(d.failed[r.Rank], r.Round)
		}
	}
	if masked := numbers(members, func(r Rank) bool { return 2*votes[r.Rank] >= len(members) }); masked != nil {
		d.masked = masked
	}
}

// origin returns the ranks at which the current pause seems to have begun.
func (d *diagnosis) origin() []int {
	if d.masked != nil {
		return d.masked
	}
	return d.first
}

// end records that a pause is over. retried is false if a removal has ended it.
func (d *diagnosis) end(now time.Time, retried bool) {
	relapses := map[int]int{}
	for _, rank := range d.origin() {
		if retried {
			relapses[rank] = d.relapses[rank] + 1
		}
	}
	*d = diagnosis{cured: now, relapses: relapses}
}

// broken returns the waiting ranks to remove. hurried is true if there may be no time for another retry.
func (d *diagnosis) broken(members []Rank, hurried bool) []int {
	othersRead := slices.ContainsFunc(members, func(r Rank) bool { return r.Mask > 0 })
	waiting := slices.DeleteFunc(slices.Clone(members), func(r Rank) bool { return r.State != Unhealthy })
	ranks := numbers(waiting, func(r Rank) bool {
		lostGPU := r.faulted() && r.Mask == 0 // after a fault, a rank first reads its mask from its GPU
		switch failures := len(d.failed[r.Rank]); {
		case lostGPU && othersRead, failures > 1:
			return true
		case failures == 1 && (lostGPU || hurried):
			return true
		}
		unexplained := len(waiting) == len(members) // the first rank to notice a death is not its cause
		return unexplained && d.relapses[r.Rank] >= maxRetries && slices.Contains(d.origin(), r.Rank)
	})
	if 2*len(ranks) > len(waiting) { // what most ranks have is not their own fault
		return nil
	}
	return ranks
}
