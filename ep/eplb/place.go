package eplb

import (
	"cmp"
	"slices"
)

const (
	defaultTolerance = 0.02
	// restartAbove limits how bad an adapted layout may be. If its heaviest rank exceeds what the tolerance allows by more than this
	// percentage, Place computes a new layout from scratch instead.
	restartAbove = 10
	// goodEnough is the percentage by which the heaviest rank of a new layout may exceed the mean load, without further attempts to improve
	// it.
	goodEnough = 1
)

// Place returns a layout with these aims, in this order:
//
//  1. Every expert has a replica, and a second one on another rank: on another host if there is one. If the slots do not suffice,
//     the most loaded experts come first.
//  2. The heaviest rank has as little load as possible, up to the tolerance.
//  3. Few experts move. Those that stay on a rank keep their slot.
//
// Place uses heuristics for the last two aims, so the result need not be optimal. No rank holds an expert twice, so a rank with more slots
// than there are experts has empty ones.
func Place(p Problem) (Layout, error) {
	if err := p.check(); err != nil {
		return nil, err
	}
	weights := weightsOf(p.Loads)
	if p.Current == nil {
		return fromScratch(&p, weights).layout, nil
	}

	s := newState(&p, weights)
	s.adopt(p.Current)
	s.cover()
	if p.Fill {
		s.fill()
	}
	if p.Tolerance == 1 {
		return s.layout, nil
	}
	fresh := fromScratch(&p, weights)
	limit := int64(min(float64(fresh.peak())/(1-cmp.Or(p.Tolerance, defaultTolerance)), totalWeight))
	s.balance(limit)
	if s.peak() > limit*(100+restartAbove)/100 {
		return keepSlots(p.Current, fresh.layout), nil
	}
	return s.layout, nil
}

// fromScratch computes a new layout. It first gives the hottest experts as many replicas as possible. If loads are very uneven, that can
// yield slightly more heavy replicas than there are ranks, so that one rank gets two of them. It then also tries fewer replicas for the hot
// experts.
func fromScratch(p *Problem, weights []int64) (best *state) {
	for _, grain := range []int64{0, 90, 99, 80, 70} {
		s := newState(p, weights)
		mean := totalWeight / int64(len(s.live))
		s.pack(s.counts(mean * grain / 100))
		s.cover()
		s.fill()
		s.balance(mean * (100 + goodEnough) / 100)
		if best == nil || s.peak() < best.peak() {
			best = s
		}
		if best.peak() < mean*(100+3*goodEnough)/100 {
			break
		}
	}
	return best
}

func (s *state) adopt(current Layout) {
	for r, slots := range current {
		for i, e := range slots[:min(len(slots), len(s.layout[r]))] {
			if e != Empty && !s.holds(r, e) {
				s.put(slot{r, i}, e)
			}
		}
	}
}

// keepSlots reorders each rank of a layout so that the experts which it holds already stay in their slots.
func keepSlots(current, layout Layout) Layout {
	for r, slots := range current {
		for i, e := range slots[:min(len(slots), len(layout[r]))] {
			if j := slices.Index(layout[r], e); e != Empty && j >= 0 && slices.Index(slots, e) == i {
				layout[r][i], layout[r][j] = e, layout[r][i]
			}
		}
	}
	return layout
}

// counts returns how many replicas each expert should have in a new layout. If grain is not 0, a hot expert gets only so many replicas that
// each has a load of at most grain, and the remaining slots go to light experts.
func (s *state) counts(grain int64) []int {
	counts, left := slices.Repeat([]int{1}, len(s.weights)), -len(s.weights)
	for _, n := range s.free {
		left += min(n, len(s.weights))
	}
	order := descending(s.weights)
	for _, e := range order {
		if left > 0 && s.best > oneRank {
			counts[e], left = 2, left-1
		}
	}
	weights := make([]float64, len(s.weights))
	for _, e := range order {
		w := s.weights[e]
		if grain == 0 || w < grain/2 {
			weights[e] = float64(w)
		}
		for grain > 0 && left > 0 && counts[e] < len(s.live) && w > grain*int64(counts[e]) {
			counts[e], left = counts[e]+1, left-1
		}
	}
	replicate(weights, counts, left, len(s.live))
	return counts
}

// pack fills an empty state. Each replica, heaviest first, goes to the lightest rank that can take it. A replica is left out if all
// remaining free slots are on ranks that cannot take it.
func (s *state) pack(counts []int) {
	shares := make([]int64, len(s.weights))
	for e, n := range counts {
		shares[e] = s.weights[e] / int64(n)
	}
	for _, e := range descending(shares) {
		for range counts[e] {
			if r := s.lightestFor(e); r >= 0 {
				s.put(slot{r, len(s.layout[r]) - s.free[r]}, e)
			}
		}
	}
}

// lightestFor returns the lightest rank that has a free slot and does not hold e, or -1 if there is none. If e still needs a second host,
// the rank must be on another host.
func (s *state) lightestFor(e int) int {
	best, bestApart := -1, false
	needsHost := s.best == twoHosts && len(s.holders[e]) > 0 && s.coverage(e) < twoHosts
	for _, r := range s.live {
		if s.free[r] == 0 {
			continue
		}
		apart := needsHost && s.hosts[r] != s.hosts[s.holders[e][0]]
		if (best < 0 || apart && !bestApart || apart == bestApart && s.loads[r] < s.loads[best]) && !s.holds(r, e) {
			best, bestApart = r, apart
		}
	}
	return best
}

// fill gives each free slot to the expert with the highest load per replica that its rank does not hold.
func (s *state) fill() {
	for _, r := range s.live {
		if s.free[r] == 0 {
			continue
		}
		for _, e := range descending(s.shares) {
			if s.free[r] > 0 && !s.holds(r, e) {
				s.put(s.slotOf(r, Empty), e)
			}
		}
	}
}
