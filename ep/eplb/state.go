package eplb

import (
	"math"
	"slices"
)

// totalWeight is the approximate sum to which the experts' loads are scaled. The scaled loads are integers, so that every processor makes
// the same decisions. This sum keeps a sum of squared rank loads within 63 bits.
const totalWeight = 1 << 30

func weightsOf(loads []float64) []int64 {
	weights, sum := make([]int64, len(loads)), int64(0)
	for e, x := range relative(loads) {
		weights[e] = int64(math.Ldexp(x, 30))
		sum += weights[e]
	}
	for e := range weights {
		weights[e] = weights[e] * totalWeight / sum
	}
	return weights
}

// state is a layout under construction. No rank holds an expert twice.
type state struct {
	weights []int64
	hosts   []uint64
	live    []int // the ranks that have slots
	best    coverage

	layout  Layout
	holders [][]int // by expert: the ranks that hold it
	shares  []int64 // by expert: the load of each replica
	loads   []int64 // by rank: its total load
	free    []int   // by rank: the number of its free slots
}

// slot is a place in a layout.
type slot struct{ rank, index int }

// coverage is a level that tells which failures an expert survives.
type coverage int

const (
	unplaced coverage = iota
	oneRank
	twoRanks
	twoHosts
)

func newState(p *Problem, weights []int64) *state {
	n := len(p.Slots)
	s := &state{
		weights: weights, hosts: p.Hosts, best: oneRank, layout: make(Layout, n), loads: make([]int64, n), free: slices.Clone(p.Slots),
		holders: make([][]int, len(weights)), shares: make([]int64, len(weights)),
	}
	if s.hosts == nil {
		s.hosts = make([]uint64, n)
	}
	for r, slots := range p.Slots {
		s.layout[r] = slices.Repeat([]int{Empty}, slots)
		if slots > 0 {
			s.live = append(s.live, r)
		}
	}
	s.best = s.coverageOf(s.live, -1, -1)
	storage := make([]int, 3*len(weights))
	for e := range s.holders {
		s.holders[e] = storage[3*e : 3*e : 3*e+3]
	}
	return s
}

// coverageOf returns the coverage of an expert that the given ranks hold, after one rank is removed from them and another is added. Pass -1
// to remove or add none.
func (s *state) coverageOf(ranks []int, without, with int) coverage {
	first, c := with, unplaced
	if with >= 0 {
		c = oneRank
	}
	for _, r := range ranks {
		switch {
		case r == without:
		case first < 0:
			first, c = r, oneRank
		case s.hosts[r] != s.hosts[first]:
			return twoHosts
		default:
			c = twoRanks
			if s.best == twoRanks {
				return c
			}
		}
	}
	return c
}

func (s *state) coverage(e int) coverage { return s.coverageOf(s.holders[e], -1, -1) }

func (s *state) holds(rank, e int) bool { return slices.Contains(s.holders[e], rank) }

// canMove reports whether an expert, which may be Empty, can go from one rank to another without losing coverage.
func (s *state) canMove(e, from, to int) bool {
	return e == Empty || !s.holds(to, e) && (s.hosts[from] == s.hosts[to] || s.coverageOf(s.holders[e], from, to) >= s.coverage(e))
}

func (s *state) at(x slot) int { return s.layout[x.rank][x.index] }

func (s *state) share(e int) int64 {
	if e == Empty {
		return 0
	}
	return s.shares[e]
}

// put replaces the expert in a slot. The old expert or the new one may be Empty.
func (s *state) put(x slot, e int) {
	if old := s.at(x); old != Empty {
		s.count(old, -1)
		s.holders[old] = slices.DeleteFunc(s.holders[old], func(r int) bool { return r == x.rank })
		s.count(old, +1)
		s.free[x.rank]++
	}
	s.layout[x.rank][x.index] = e
	if e != Empty {
		s.count(e, -1)
		s.holders[e] = append(s.holders[e], x.rank)
		s.count(e, +1)
		s.free[x.rank]--
	}
}

// count adds an expert's load to the loads of its holders, or subtracts it.
func (s *state) count(e int, sign int64) {
	s.shares[e] = s.weights[e] / int64(max(len(s.holders[e]), 1))
	for _, r := range s.holders[e] {
		s.loads[r] += sign * s.shares[e]
	}
}

func (s *state) swap(x, y slot) {
	e, f := s.at(x), s.at(y)
	s.put(x, Empty)
	s.put(y, e)
	s.put(x, f)
}

// slotOf returns the first slot of a rank that holds e. If e is Empty, that is the rank's first free slot.
func (s *state) slotOf(rank, e int) slot { return slot{rank, slices.Index(s.layout[rank], e)} }

// heaviest returns the rank with the highest load.
func (s *state) heaviest() int {
	most := s.live[0]
	for _, r := range s.live {
		if s.loads[r] > s.loads[most] {
			most = r
		}
	}
	return most
}

func (s *state) peak() int64 { return s.loads[s.heaviest()] }
