package elastic

import (
	"fmt"
	"slices"
)

// This file has the decisions for ranks with Config.Arrays, which cannot hold their old and their new experts at once.

func (r roster) live() (ranks []int) {
	for rank, m := range r {
		if m.id != 0 {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

// checkSpareSlots returns an error if, at the start, the loss of one rank would leave too few slots for a repair.
func (r roster) checkSpareSlots() error {
	live := r.live()
	if slices.ContainsFunc(live, func(rank int) bool { return !r[rank].usesArrays || r[rank].version > 0 }) {
		return nil
	}
	total, largest, smallest := 0, live[0], live[0]
	for _, rank := range live {
		total += r[rank].slots
		if r[rank].slots >= r[largest].slots {
			largest = rank
		}
		if r[rank].slots < r[smallest].slots {
			smallest = rank
		}
	}
	m, others := &r[smallest], len(live)-1
	replicas := min(m.minReplicas, others)
	if left, need := total-r[largest].slots, replicas*m.experts; left < need {
		return fmt.Errorf("too few spare slots: the weights of rank %d have %d slots, and after the loss of rank %d the others would have %d, "+
			"but %d replicas of %d experts need %d; give each rank %d slots",
			smallest, m.slots, largest, left, replicas, m.experts, need, (need+others-1)/others)
	}
	return nil
}

// plannedSlots returns how many slots of each rank a plan may fill. With Config.Arrays one slot stays free, so that experts can move,
// unless an expert would then have too few replicas.
func (r roster) plannedSlots() []int {
	all, reduced, total, byHost := make([]int, len(r)), make([]int, len(r)), 0, map[uint64]int{}
	live := r.live()
	for _, rank := range live {
		m := &r[rank]
		all[rank], reduced[rank] = m.slots, m.slots
		if m.usesArrays && m.slots > 1 && m.slots < m.experts {
			reduced[rank]--
		}
		total += reduced[rank]
		byHost[m.host] += reduced[rank]
	}
	m := &r[live[0]]
	enough := total >= min(m.minReplicas, len(live))*m.experts
	for _, n := range byHost {
		enough = enough && (len(byHost) == 1 || total-n >= m.experts)
	}
	if enough {
		return reduced
	}
	return all
}

// outOfSlots reports whether every rank has either fetched its whole target, or stopped in the state full.
func (r roster) outOfSlots() bool {
	return !slices.ContainsFunc(r, func(m member) bool { return m.id != 0 && m.progress != ready && m.progress != full })
}

// dropSurplus frees slots. Each rank gives up the replicas that are not in its target, if their experts survive the same failures without
// them. If that frees no slot at all, it calls breakDeadlock.
func (r roster) dropSurplus() {
	holders, dropped := map[int][]int{}, false
	for rank, m := range r {
		for _, x := range m.replicas {
			holders[x.index] = append(holders[x.index], rank)
		}
	}
	for rank := range r {
		m := &r[rank]
		m.replicas = slices.DeleteFunc(m.replicas, func(x replica) bool {
			before := holders[x.index]
			after := slices.DeleteFunc(slices.Clone(before), func(holder int) bool { return holder == rank })
			if _, wanted := slices.BinarySearch(m.target, x.index); wanted || len(after) < m.minReplicas || r.onTwoHosts(after) != r.onTwoHosts(before) {
				return false
			}
			holders[x.index], dropped = after, true
			return true
		})
	}
	if !dropped {
		r.breakDeadlock(holders)
	}
}

// breakDeadlock handles full ranks that wait for each other: each can free a slot only after another has fetched an expert. In each layer
// that lacks a replica, each such rank gives up one replica that is not in its target, provided that the expert has another one. The rank
// then fetches an expert of its target, so every round makes progress.
func (r roster) breakDeadlock(holders map[int][]int) {
	live := r.live()
	experts, least := r[live[0]].experts, min(r[live[0]].minReplicas, len(live))
	fewest := slices.Repeat([]int{least}, r[live[0]].layers) // by layer: the lowest number of replicas among the experts that have at least one
	for index, ranks := range holders {
		fewest[index/experts] = min(fewest[index/experts], len(ranks))
	}
	for _, rank := range live {
		m, used, waits, spare := &r[rank], map[int]int{}, map[int]bool{}, map[int]int{}
		for _, index := range m.target {
			if _, has := m.replica(index); !has && len(holders[index]) > 0 {
				waits[index/experts] = true
			}
		}
		for _, x := range m.replicas {
			layer := x.index / experts
			used[layer]++
			best, found := spare[layer]
			if _, wanted := slices.BinarySearch(m.target, x.index); !wanted && (!found || len(holders[x.index]) > len(holders[best])) {
				spare[layer] = x.index
			}
		}
		m.replicas = slices.DeleteFunc(m.replicas, func(x replica) bool {
			layer := x.index / experts
			stuck := fewest[layer] < least && waits[layer] && used[layer] == m.slots
			if best, found := spare[layer]; !stuck || !found || best != x.index || len(holders[best]) <= fewest[layer] {
				return false
			}
			holders[x.index] = slices.DeleteFunc(holders[x.index], func(holder int) bool { return holder == rank })
			return true
		})
	}
}
