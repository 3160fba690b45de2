package eplb

import (
	"cmp"
	"container/heap"
	"errors"
	"slices"

	"gonum.org/v1/gonum/floats"
)

// DeepSeek places experts by DeepSeek's EPLB algorithm. slots is the total number of slots, which are divided equally among the ranks. It
// gives the spare slots to the most loaded experts, so it leaves most experts with one replica, and may put two replicas on one rank.
//
// The experts form groups of equal size, and consecutive ranks form hosts. If the number of groups is a multiple of the number of hosts,
// each group stays on one host. Ties go to the lowest index.
func DeepSeek(loads []float64, slots, groups, hosts, ranks int) (Layout, error) {
	if err := errors.Join(checkLoads(loads), checkHosts(nil, max(ranks, 0)), checkTotal(slots, len(loads))); err != nil {
		return nil, err
	}
	switch {
	case slots%ranks != 0:
		return nil, invalid("%d slots cannot be divided equally among %d ranks", slots, ranks)
	case hosts < 1 || ranks%hosts != 0:
		return nil, invalid("%d ranks cannot be divided equally among %d hosts", ranks, hosts)
	case groups < 1 || len(loads)%groups != 0:
		return nil, invalid("%d experts cannot be divided into %d equal groups", len(loads), groups)
	case groups%hosts != 0:
		groups, hosts = 1, 1
	}
	if most := floats.Max(loads); most == 0 || most > 1e300 {
		loads = relative(loads)
	}
	size, groupLoads := len(loads)/groups, make([]float64, groups)
	for e, x := range loads {
		groupLoads[e/size] += x
	}
	var layout Layout
	for _, onHost := range pack(groupLoads, hosts) {
		var experts []int
		var weights []float64
		for _, g := range onHost {
			for e := g * size; e < (g+1)*size; e++ {
				experts, weights = append(experts, e), append(weights, loads[e])
			}
		}
		counts := slices.Repeat([]int{1}, len(experts))
		replicas := make([]int, len(experts), slots/hosts)
		for i := range replicas {
			replicas[i] = i
		}
		replicas = append(replicas, replicate(weights, counts, slots/hosts-len(experts), slots)...)
		shares := make([]float64, len(replicas))
		for i, x := range replicas {
			shares[i] = weights[x] / float64(counts[x])
		}
		for _, onRank := range pack(shares, ranks/hosts) {
			for i, x := range onRank {
				onRank[i] = experts[replicas[x]]
			}
			layout = append(layout, onRank)
		}
	}
	return layout, nil
}

// descending returns the indices of the weights, heaviest first.
func descending[T cmp.Ordered](weights []T) []int {
	order := make([]int, len(weights))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Or(cmp.Compare(weights[b], weights[a]), a-b) })
	return order
}

// pack divides items into packs that each have the same number of items. Each item, heaviest first, goes to the lightest pack that has
// room.
func pack(weights []float64, n int) [][]int {
	packs, sums, size := make([][]int, n), make([]float64, n), len(weights)/n
	if size == 1 {
		for i := range packs {
			packs[i] = []int{i}
		}
		return packs
	}
	for _, item := range descending(weights) {
		best := -1
		for p := range packs {
			if len(packs[p]) < size && (best < 0 || sums[p] < sums[best]) {
				best = p
			}
		}
		packs[best], sums[best] = append(packs[best], item), sums[best]+weights[item]
	}
	return packs
}

// replicate adds up to n replicas to counts, one at a time. Each goes to the expert with the highest load per replica, among those with
// fewer than limit replicas. It returns the chosen experts in order.
func replicate(weights []float64, counts []int, n, limit int) (added []int) {
	h := &byShare{weights: weights, counts: counts}
	for e, c := range counts {
		if c < limit {
			h.experts = append(h.experts, e)
		}
	}
	heap.Init(h)
	for len(added) < n && h.Len() > 0 {
		e := h.experts[0]
		added = append(added, e)
		counts[e]++
		if counts[e] == limit {
			heap.Pop(h)
		} else {
			heap.Fix(h, 0)
		}
	}
	return added
}

// byShare is a heap of experts, with the highest load per replica on top.
type byShare struct {
	experts, counts []int
	weights         []float64
}

func (h *byShare) Len() int      { return len(h.experts) }
func (h *byShare) Swap(i, j int) { h.experts[i], h.experts[j] = h.experts[j], h.experts[i] }
func (h *byShare) Push(e any)    { h.experts = append(h.experts, e.(int)) }

func (h *byShare) Pop() any {
	last := h.experts[len(h.experts)-1]
	h.experts = h.experts[:len(h.experts)-1]
	return last
}

func (h *byShare) Less(i, j int) bool {
	a, b := h.experts[i], h.experts[j]
	x, y := h.weights[a]/float64(h.counts[a]), h.weights[b]/float64(h.counts[b])
	return x > y || x == y && a < b
}
