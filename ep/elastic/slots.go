package elastic

import (
	"cmp"
	"fmt"
	"slices"
)

// This file has the decisions for ranks with Config.Arrays, which cannot hold their old and their new experts at once.

// checkStart returns an error if the slots of a new group cannot serve.
func (r roster) checkStart() error {
	hasRun := func(m member) bool { return m.id == 0 || m.version > 0 } // a loss is no wrong setting
	if slices.ContainsFunc(r, hasRun) {
		return nil
	}
	holders, total, experts := r.withSlots(), r.totalSlots(), r[0].experts
	switch {
	case len(holders) == 0:
		return fmt.Errorf("too few slots: no rank has any, but there are %d experts; give some ranks slots", experts)
	case !r[holders[0]].canLoad:
		return cmp.Or(r.checkSpareSlots(holders), r.checkCovered())
	case total < experts:
		return fmt.Errorf("too few slots: the %d ranks have %d together, but there are %d experts; give each rank %d slots",
			len(holders), total, experts, (experts+len(holders)-1)/len(holders))
	}
	return nil
}

// checkSpareSlots returns an error if the loss of one rank would leave too few slots for a repair.
// Ranks that can load experts need only the room for each expert once.
func (r roster) checkSpareSlots(holders []int) error {
	largest, smallest := holders[0], holders[0]
	for _, rank := range holders {
		if r[rank].slots >= r[largest].slots {
			largest = rank
		}
		if r[rank].slots < r[smallest].slots {
			smallest = rank
		}
	}
	m, others := &r[smallest], len(holders)-1
	replicas := min(m.minReplicas, others)
	if left, need := r.totalSlots()-r[largest].slots, replicas*m.experts; left < need {
		return fmt.Errorf("too few spare slots: the weights of rank %d have %d slots, and after the loss of rank %d the others would have %d, "+
			"but repair keeps %d replicas of %d experts, which need %d; give each rank %d slots, or set LoadSlot (in Python, load=)",
			smallest, m.slots, largest, left, replicas, m.experts, need, (need+others-1)/others)
	}
	return nil
}

// checkCovered returns an error if the program has left an expert to ranks without slots, as a default placement does.
func (r roster) checkCovered() error {
	empty := slices.IndexFunc(r, func(m member) bool { return m.slots == 0 })
	missing := slices.IndexFunc(r.holders(), func(ranks []int) bool { return len(ranks) == 0 })
	if empty < 0 || missing < 0 {
		return nil
	}
	return fmt.Errorf("no rank has loaded expert %d, and rank %d has no slots; "+
		"load every expert on a rank with slots, or set LoadSlot (in Python, load=)", missing%r[0].experts, empty)
}

// plannedSlots returns how many slots of each rank a plan may fill. With Config.Arrays one slot stays free, so that experts can move,
// unless an expert would then have too few replicas.
func (r roster) plannedSlots() []int {
	all, reduced, total, byHost := make([]int, len(r)), make([]int, len(r)), 0, map[uint64]int{}
	live := r.withSlots()
	for _, rank := range live {
		m := &r[rank]
		all[rank], reduced[rank] = m.slots, m.slots
		if m.usesArrays && m.slots > 1 && m.slots < m.experts {
			reduced[rank]--
		}
		total += reduced[rank]
		byHost[m.host] += reduced[rank]
	}
	m := &r[r.first()]
	enough := total >= min(m.minReplicas, len(live))*m.experts
	for _, n := range byHost {
		enough = enough && (len(byHost) == 1 || total-n >= m.experts)
	}
	if enough {
		return reduced
	}
	return all
}

// holderLists is roster.holders while replicas are being dropped.
type holderLists [][]int

func (h holderLists) without(index, rank int) []int {
	return slices.DeleteFunc(slices.Clone(h[index]), func(holder int) bool { return holder == rank })
}

// dropSurplus frees slots. Each rank gives up the replicas that are not in its target, if their experts survive the same failures without
// them. If that frees no slot at all, it calls breakDeadlock.
func (r roster) dropSurplus() {
	holders, dropped, keptInDrain := holderLists(r.holders()), false, r.keptInDrain()
	for rank := range r {
		m := &r[rank]
		m.drop(func(index int) bool {
			if m.wants(index) {
				return false
			}
			after := holders.without(index, rank)
			asSafe := len(after) >= m.minReplicas && r.onTwoHosts(after) == r.onTwoHosts(holders[index])
			if !asSafe && !(m.leaving && keptInDrain == 1 && r.handedOver(index, after)) {
				return false
			}
			holders[index], dropped = after, true
			return true
		})
	}
	if !dropped {
		r.breakDeadlock(holders)
	}
}

// handedOver reports whether one of an expert's holders will keep it.
func (r roster) handedOver(index int, holders []int) bool {
	return slices.ContainsFunc(holders, func(rank int) bool { return r[rank].wants(index) })
}

// breakDeadlock handles full ranks that wait for each other: each can free a slot only after another has fetched an expert. In each layer
// that lacks a replica, each such rank gives up one replica that is not in its target, provided that the expert has another one. The rank
// then fetches an expert of its target, so every round makes progress.
func (r roster) breakDeadlock(holders holderLists) {
	live := r.withSlots()
	first := &r[r.first()]
	experts, least := first.experts, min(first.minReplicas, len(live))
	fewest := slices.Repeat([]int{least}, first.layers) // by layer: the lowest number of replicas among the experts that have at least one
	for index, ranks := range holders {
		if len(ranks) > 0 {
			fewest[index/experts] = min(fewest[index/experts], len(ranks))
		}
	}
	for _, rank := range live {
		m, slots := &r[rank], make([]int, len(fewest))
		for _, index := range m.target {
			if !m.holds(index) && len(holders[index]) > 0 && fewest[index/experts] < least {
				slots[index/experts] = 1
			}
		}
		r.freeSlots(rank, holders, slots, fewest)
	}
}

// makeRoomForMissing frees the slots that the ranks need to load the experts that no rank holds.
func (r roster) makeRoomForMissing() {
	holders := holderLists(r.holders())
	for _, rank := range r.withSlots() {
		m := &r[rank]
		slots := make([]int, m.layers)
		for _, index := range m.target {
			if m.usesArrays && len(holders[index]) == 0 {
				slots[index/m.experts]++
			}
		}
		r.freeSlots(rank, holders, slots, slices.Repeat([]int{1}, m.layers))
	}
}

// freeSlots tries to leave a rank so many free slots in each layer. It drops replicas that are not in the rank's target,
// those with the most holders first, but leaves each expert of a layer at least keep[layer] replicas.
func (r roster) freeSlots(rank int, holders holderLists, slots, keep []int) {
	m := &r[rank]
	used, dropped := make([]int, m.layers), map[int]bool{}
	for _, index := range m.replicas {
		used[index/m.experts]++
	}
	spare := slices.DeleteFunc(slices.Clone(m.replicas), m.wants)
	slices.SortStableFunc(spare, func(a, b int) int { return len(holders[b]) - len(holders[a]) })
	for _, index := range spare {
		layer := index / m.experts
		if m.slots-used[layer] < slots[layer] && len(holders[index]) > keep[layer] {
			holders[index], dropped[index] = holders.without(index, rank), true
			used[layer]--
		}
	}
	m.drop(func(index int) bool { return dropped[index] })
}
