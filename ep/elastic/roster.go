package elastic

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
)

// roster lists the members of a group, by rank. All ranks have the same roster, so the decisions that they derive from it agree.
type roster []member

// first returns the lowest rank that is not lost.
func (r roster) first() int { return slices.IndexFunc(r, func(m member) bool { return m.id != 0 }) }

// withSlots returns the ranks that can hold experts. The others count for no rule on replicas or hosts.
func (r roster) withSlots() (ranks []int) {
	for rank, m := range r {
		if m.slots > 0 {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

// acceptsOne reports whether a drain may leave an expert with one replica.
func (r roster) acceptsOne() bool {
	return slices.ContainsFunc(r, func(m member) bool { return m.acceptsOne })
}

// rolesAreEven reports whether the ranks without slots are the same share of each host's ranks.
func (r roster) rolesAreEven() bool {
	active := r.active()
	all, withSlots := active.Len(), len(r.withSlots())
	excess := map[uint64]int{}
	for _, m := range r {
		if m.id != 0 {
			excess[m.host] += min(m.slots, 1)*all - withSlots
		}
	}
	return !slices.ContainsFunc(r, func(m member) bool { return excess[m.host] != 0 })
}

// at returns the member with a rank. Ranks beyond the roster, which a growing group gains, are lost.
func (r roster) at(rank int) *member {
	if rank >= len(r) {
		return &member{}
	}
	return &r[rank]
}

// sameRanks reports whether two rosters have the same processes, and the same requests for a drain.
func (r roster) sameRanks(other roster) bool {
	return slices.EqualFunc(r, other, func(a, b member) bool { return a.id == b.id && a.draining == b.draining })
}

func (r roster) hosts() (hosts []uint64) {
	for _, m := range r {
		hosts = append(hosts, m.host)
	}
	return hosts
}

func (r roster) speeds() (speeds []int) {
	for _, m := range r {
		speeds = append(speeds, m.speed)
	}
	return speeds
}

func (r roster) active() (ranks route.Ranks) {
	for rank, m := range r {
		if m.id != 0 {
			ranks.Add(rank)
		}
	}
	return ranks
}

// check returns the checksums with those of the roster. It returns an error if two ranks differ in their configuration, or in
// the weights of an expert. If one of the two has just joined a running group, it also returns that rank, which must fail
// alone. Otherwise joiner is -1.
func (r roster) check(known checksums) (_ checksums, joiner int, err error) {
	order := make([]int, 0, len(r)) // compare the ranks that already have a placement first, so that they are the reference
	for _, running := range []bool{true, false} {
		for rank := range r {
			if r[rank].id != 0 && r[rank].version > 0 == running {
				order = append(order, rank)
			}
		}
	}
	var rank int
	holder := slices.IndexFunc(order, func(rank int) bool { return r[rank].slots > 0 })
	for i := 0; i < len(order) && err == nil; i++ {
		rank = order[i]
		err = r.compare(order[0], rank)
		if err == nil && r[rank].slots > 0 {
			err = r.compareHolders(order[holder], rank)
		}
	}
	if err == nil {
		known, rank, err = known.learn(r, order)
	}
	if err != nil && r[rank].version == 0 && r[order[0]].version > 0 {
		return nil, rank, err
	}
	return known, -1, err
}

// compare returns an error if the settings of rank b differ from those of rank a.
func (r roster) compare(a, b int) error {
	switch m, x := &r[b], &r[a]; {
	case m.layers != x.layers || m.experts != x.experts || m.minReplicas != x.minReplicas || m.tolerance != x.tolerance:
		return fmt.Errorf("rank %d has %d layers, %d experts, %d replicas and the tolerance %v, but rank %d has %d, %d, %d and %v",
			b, m.layers, m.experts, m.minReplicas, m.tolerance, a, x.layers, x.experts, x.minReplicas, x.tolerance)
	case m.avoidsSlow != x.avoidsSlow:
		return fmt.Errorf("only one of ranks %d and %d avoids slow ranks; "+
			"set AvoidSlowRanks (avoid_slow_ranks) on all or none",
			min(a, b), max(a, b))
	case m.weights != x.weights:
		return fmt.Errorf("ranks %d and %d have different versions of the weights; give all ranks the same one", min(a, b), max(a, b))
	}
	return nil
}

// compareHolders is compare for the settings that only ranks with slots have.
func (r roster) compareHolders(a, b int) error {
	switch m, x := &r[b], &r[a]; {
	case m.format != x.format || m.usesArrays != x.usesArrays:
		return fmt.Errorf("the weights of rank %d have the format %q, but those of rank %d have %q; give all ranks the same model",
			b, m.format, a, x.format)
	case m.canLoad != x.canLoad:
		return fmt.Errorf("only one of ranks %d and %d can load experts; set LoadSlot (in Python, load=) on all or none", min(a, b), max(a, b))
	}
	return nil
}

// any reports whether a rank has made exactly this progress.
func (r roster) any(p progress) bool {
	return slices.ContainsFunc(r, func(m member) bool { return m.id != 0 && m.progress == p })
}

// keepTargets leaves each rank only the replicas of its target.
func (r roster) keepTargets() {
	for i := range r {
		r[i].drop(func(index int) bool { return !r[i].wants(index) })
	}
}

// layouts returns, for each layer, the experts that each rank holds. The experts that the current plan assigns to a rank come first.
// If the rank holds more experts than it has room for, a new plan then keeps those.
func (r roster) layouts() []eplb.Layout {
	layers, experts := r[r.first()].layers, r[r.first()].experts
	layouts := make([]eplb.Layout, layers)
	for l := range layouts {
		layouts[l] = make(eplb.Layout, len(r))
	}
	for rank, m := range r {
		for _, targeted := range []bool{true, false} {
			for _, index := range m.replicas {
				if m.wants(index) == targeted {
					layouts[index/experts][rank] = append(layouts[index/experts][rank], index%experts)
				}
			}
		}
	}
	return layouts
}

// holders returns the ranks that hold each expert, by replica.index. Sync calls it, so all lists share one allocation.
func (r roster) holders() [][]int {
	counts, total := make([]int32, r[r.first()].layers*r[r.first()].experts), 0
	for rank := range r {
		for _, index := range r[rank].replicas {
			counts[index]++
		}
		total += len(r[rank].replicas)
	}
	lists, free := make([][]int, len(counts)), make([]int, total)
	for index, n := range counts {
		lists[index], free = free[:0:n], free[n:]
	}
	for rank := range r {
		for _, index := range r[rank].replicas {
			lists[index] = append(lists[index], rank)
		}
	}
	return lists
}

// totalSlots returns how many experts of a layer the ranks can hold together.
func (r roster) totalSlots() (n int) {
	for rank := range r {
		n += r[rank].slots
	}
	return n
}
