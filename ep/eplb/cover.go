package eplb

import "slices"

// cover raises the coverage of all experts as far as the slots allow. It brings all experts to one level before it starts the next, and
// takes the most loaded experts first.
func (s *state) cover() {
	order := descending(s.weights)
	for want := oneRank; want <= s.best; want++ {
		var hopeless []uint64 // the ranks (or hosts, for the level twoHosts) whose experts have found no slot, so that others on them are skipped
		for _, e := range order {
			if s.coverage(e) != want-1 {
				continue
			}
			var home uint64
			if want > oneRank {
				home = uint64(s.holders[e][0])
				if want == twoHosts {
					home = s.hosts[home]
				}
			}
			if !slices.Contains(hopeless, home) && !s.addReplica(e, want) && !s.makeRoom(e, want) {
				hopeless = append(hopeless, home)
			}
		}
	}
}

// spares reports whether a slot may be used to raise another expert to the coverage want. It also returns how much coverage the slot's
// current expert would lose.
func (s *state) spares(x slot, want coverage) (loss coverage, ok bool) {
	f := s.at(x)
	if f == Empty {
		return 0, true
	}
	after := s.coverageOf(s.holders[f], x.rank, -1)
	if after == unplaced {
		return 0, false
	}
	loss = s.coverage(f) - after
	return loss, after >= want || loss == 0
}

// addReplica puts a replica of e into a spare slot. Among the candidates it prefers more coverage, then a free slot, and then the least
// load on the affected ranks.
func (s *state) addReplica(e int, want coverage) bool {
	var best slot
	var bestScore [3]int64
	found := false
	for _, r := range s.live {
		gain := s.coverageOf(s.holders[e], -1, r)
		if s.holds(r, e) || gain < want {
			continue
		}
		for i, f := range s.layout[r] {
			if s.free[r] > 0 && f != Empty {
				continue
			}
			loss, ok := s.spares(slot{r, i}, want)
			if !ok {
				continue
			}
			score := [3]int64{int64(loss - gain), 0, s.loads[r] - s.share(f)}
			if f != Empty {
				score[1], score[2] = 1, score[2]+s.weights[f]/int64(len(s.holders[f])-1)
			}
			if !found || slices.Compare(score[:], bestScore[:]) < 0 {
				best, bestScore, found = slot{r, i}, score, true
			}
		}
	}
	if found {
		s.put(best, e)
	}
	return found
}

// makeRoom handles the case where all spare slots are on ranks or hosts that already hold e. It moves another expert into a spare
// slot, and e into the slot that this frees.
func (s *state) makeRoom(e int, want coverage) bool {
	for _, near := range s.live {
		for i, g := range s.layout[near] {
			if _, ok := s.spares(slot{near, i}, want); !ok && (g != e || want != twoHosts) {
				continue
			}
			if far, ok := s.displaceable(e, g, near, want); ok {
				f := s.at(far)
				s.put(far, Empty)
				s.put(slot{near, i}, f)
				s.put(far, e)
				return true
			}
			break
		}
	}
	return false
}

// displaceable finds an expert that can make room for e. That expert must be able to move to the rank near, in place of g, and the slot
// that it leaves must raise e to the coverage want. It returns the slot of the lightest such expert.
func (s *state) displaceable(e, g, near int, want coverage) (best slot, found bool) {
	for _, r := range s.live {
		if s.holds(r, e) || s.coverageOf(s.holders[e], -1, r) < want {
			continue
		}
		for i, f := range s.layout[r] {
			if f != Empty && f != g && (!found || s.shares[f] < s.shares[s.at(best)]) && s.canMove(f, r, near) {
				best, found = slot{r, i}, true
			}
		}
	}
	return best, found
}
