package elastic

import (
	"slices"

	"github.com/serry-project/serry/ep/eplb"
)

// This file decides which ranks load the experts that no rank holds. Steps wait for the slowest of them.

// distrust tells for each rank how unlikely its loads are to succeed: 2 if one has failed, 1 if one has failed on
// another rank of its host, which probably has the same storage, and otherwise 0.
func (r roster) distrust() []int {
	levels := make([]int, len(r))
	for _, failed := range r {
		for rank := 0; failed.loadFailed && rank < len(r); rank++ {
			if r[rank].loadFailed {
				levels[rank] = 2
			} else if r[rank].host == failed.host {
				levels[rank] = 1
			}
		}
	}
	return levels
}

// assignMissing returns the current layout of a layer, with each expert that no rank of the roster holds in a spare slot.
// It chooses the ranks that have been given the fewest so far. given counts those over all layers, which a planner of
// one layer cannot do. The planner places the experts that find no slot here.
func (r roster) assignMissing(current eplb.Layout, experts int, given []int) eplb.Layout {
	l, slots, distrust := make(eplb.Layout, len(r)), r.plannedSlots(), r.distrust()
	for rank, held := range current {
		l[rank] = slices.Concat(held, slices.Repeat([]int{eplb.Empty}, slots[rank]))[:slots[rank]]
	}
	holders := holdersOf(l, experts)
	// spareness is the number of other replicas of a slot's expert. An empty slot has the most.
	spareness := func(e int) int {
		if e == eplb.Empty {
			return len(r)
		}
		return len(holders[e]) - 1
	}
	for e := range holders {
		if len(holders[e]) > 0 {
			continue
		}
		var best []int // the score, which ends with the rank and the slot
		for rank, held := range l {
			for i, other := range held {
				score := [...]int{distrust[rank], given[rank], -spareness(other), rank, i}
				if spareness(other) > 0 && (best == nil || slices.Compare(score[:], best) < 0) {
					best = append(best[:0], score[:]...)
				}
			}
		}
		if best == nil {
			break
		}
		rank, slot := best[3], &l[best[3]][best[4]]
		if *slot != eplb.Empty {
			holders[*slot] = slices.DeleteFunc(holders[*slot], func(holder int) bool { return holder == rank })
		}
		*slot, holders[e] = e, []int{rank}
		given[rank]++
	}
	return l
}

// loadsWaitForCopies reports whether a layout may delay the loads of missing experts. That is so if it takes an
// expert from all its holders: with Config.Arrays, the last of them can free that slot only after a copy.
func (r roster) loadsWaitForCopies(l, current eplb.Layout, experts int) bool {
	if !slices.ContainsFunc(r, func(m member) bool { return m.usesArrays && m.canLoad }) {
		return false
	}
	anyMissing, anyMoves := false, false
	for e, holders := range holdersOf(current, experts) {
		stays := func(rank int) bool { return r[rank].id != 0 }
		keeps := func(rank int) bool { return slices.Contains(l[rank], e) }
		anyMissing = anyMissing || len(holders) == 0
		moves := slices.ContainsFunc(holders, stays) && !slices.ContainsFunc(holders, keeps)
		anyMoves = anyMoves || moves
	}
	return anyMissing && anyMoves
}

// avoidFailedLoads takes missing experts from distrusted ranks, and gives them to better ones that have no spare slot.
// In exchange, such a rank gets an expert that it can copy.
func (r roster) avoidFailedLoads(l, current eplb.Layout, experts int, given []int) {
	distrust := r.distrust()
	if slices.Max(distrust) == 0 {
		return
	}
	held := holdersOf(current, experts)
	for e, planned := range holdersOf(l, experts) {
		if len(held[e]) > 0 || len(planned) == 0 {
			continue
		}
		from := slices.MinFunc(planned, func(a, b int) int { return distrust[a] - distrust[b] })
		var best []int // as in assignMissing
		for rank, slots := range l {
			for i, other := range slots {
				replicas := len(l) + 1 // an empty slot is the best
				if other != eplb.Empty && slices.Contains(l[from], other) {
					replicas = 0
				} else if other != eplb.Empty {
					replicas = len(held[other])
				}
				score := [...]int{distrust[rank], given[rank], -replicas, rank, i}
				isCandidate := distrust[rank] < distrust[from] && replicas > 0
				if isCandidate && (best == nil || slices.Compare(score[:], best) < 0) {
					best = append(best[:0], score[:]...)
				}
			}
		}
		if best != nil {
			slot := &l[best[3]][best[4]]
			l[from][slices.Index(l[from], e)], *slot = *slot, e
			given[best[3]]++
		}
	}
}
