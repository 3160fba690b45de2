package elastic

import (
	"slices"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
)

// addReplicas gives the experts of a layout up to n replicas instead of two, as far as there are spare slots. A slot is spare if it is
// empty. It is also spare if its expert has more than n replicas, and would still be on two hosts without this one.
func addReplicas(l eplb.Layout, hosts []uint64, experts, n int) {
	if n <= 2 {
		return
	}
	holders := holdersOf(l, experts)
	without := func(e, rank int) []int {
		return slices.DeleteFunc(slices.Clone(holders[e]), func(r int) bool { return r == rank })
	}
	onTwoHosts := func(ranks []int) bool {
		return slices.ContainsFunc(ranks, func(r int) bool { return hosts[r] != hosts[ranks[0]] })
	}
	// spareSlots returns a rank's spare slots, the empty ones first.
	spareSlots := func(rank int) (spare []int) {
		for i, e := range l[rank] {
			if e == eplb.Empty {
				spare = slices.Insert(spare, 0, i)
			} else if len(holders[e]) > n && onTwoHosts(without(e, rank)) == onTwoHosts(holders[e]) {
				spare = append(spare, i)
			}
		}
		return spare
	}
	for want := 3; want <= min(n, len(l)); want++ {
		for e := range holders {
			best, bestSpare := 0, []int(nil)
			for rank := 0; rank < len(l) && len(holders[e]) < want; rank++ {
				if spare := spareSlots(rank); len(spare) > len(bestSpare) && !slices.Contains(holders[e], rank) {
					best, bestSpare = rank, spare
				}
			}
			if bestSpare == nil {
				continue
			}
			slot := &l[best][bestSpare[0]]
			if *slot != eplb.Empty {
				holders[*slot] = without(*slot, best)
			}
			*slot, holders[e] = e, append(holders[e], best)
		}
	}
}

// balancePrimaries chooses each expert's first holder, its primary, so that all ranks are primary for about equally many experts. It makes
// two passes, because in the first one the choices for later experts are not known yet.
func balancePrimaries(p *route.Placement) {
	primaries := make([]int, p.Ranks)
	for pass := range 2 {
		for _, holders := range p.Replicas {
			if len(holders) == 0 {
				continue
			}
			primaries[holders[0]] -= pass
			best := slices.MinFunc(holders, func(a, b int) int { return primaries[a] - primaries[b] })
			holders[slices.Index(holders, best)] = holders[0]
			holders[0] = best
			primaries[best]++
		}
	}
}
