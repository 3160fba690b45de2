package eplb

// step is a change that moves load away from the heaviest rank. It concerns the expert in that rank's slot from. Either this expert swaps
// places with the one in slot to, or it gets a further replica in slot to.
type step struct {
	from, to slot
	swap     bool
	gain     int64 // how much the step lowers the sum of the squared rank loads, divided by the number of experts that must be fetched
}

// balance repeatedly takes the best step, until no rank's load exceeds limit or no step helps. No step lowers the coverage of any expert.
func (s *state) balance(limit int64) {
	steps := 0
	for _, slots := range s.layout {
		steps += 2 * len(slots)
	}
	for ; steps > 0 && s.peak() > limit; steps-- {
		x, before := s.bestStep(), s.squares()
		if x.gain <= 0 {
			return
		}
		if x.swap {
			s.swap(x.from, x.to)
			continue
		}
		old := s.at(x.to)
		s.put(x.to, s.at(x.from))
		if s.squares() >= before { // the step did not help after all: its gain was an estimate that ignores ranks which hold both experts
			s.put(x.to, old)
			x = s.bestSwap(step{})
			if x.gain <= 0 {
				return
			}
			s.swap(x.from, x.to)
		}
	}
}

func (s *state) squares() (sum int64) {
	for _, x := range s.loads {
		sum += x * x
	}
	return sum
}

// growth is how much the square of a rank's load grows if the load changes by d.
func (s *state) growth(rank int, d int64) int64 { return d * (2*s.loads[rank] + d) }

// regrowth returns how much the squared loads of e's holders would grow in total, if e had n replicas.
func (s *state) regrowth(e, n int) (sum int64) {
	d := s.weights[e]/int64(n) - s.shares[e]
	for _, r := range s.holders[e] {
		sum += s.growth(r, d)
	}
	return sum
}

func (s *state) bestStep() step { return s.bestSwap(s.bestReplica()) }

// bestSwap returns the best step that swaps an expert with one of a lighter rank, or the step best if none is better.
func (s *state) bestSwap(best step) step {
	heavy := s.heaviest()
	for _, r := range s.live {
		gap := s.loads[heavy] - s.loads[r]
		if gap <= 0 || gap/2*gap <= best.gain || s.free[r] == 0 && gap/4*gap <= best.gain {
			continue
		}
		for j, f := range s.layout[r] {
			back, fetches := s.share(f), int64(1)
			if f != Empty {
				fetches = 2
			}
			for i, e := range s.layout[heavy] {
				d := s.share(e) - back
				if d <= 0 || d >= gap {
					continue
				}
				if gain := d * (gap - d) << (2 - fetches); gain > best.gain && s.canMove(e, heavy, r) && s.canMove(f, r, heavy) {
					best = step{slot{heavy, i}, slot{r, j}, true, gain}
				}
			}
		}
	}
	return best
}

// bestReplica returns the best step that adds a replica. The replica goes into a free slot, or replaces an expert that does not need that
// slot.
func (s *state) bestReplica() (best step) {
	heavy := s.heaviest()
	type relief struct{ share, growth int64 }
	reliefs := make([]relief, len(s.layout[heavy]))
	for i, e := range s.layout[heavy] {
		if e != Empty {
			n := len(s.holders[e]) + 1
			reliefs[i] = relief{s.weights[e] / int64(n), s.regrowth(e, n)}
		}
	}
	try := func(to slot, cost int64) {
		f := s.at(to)
		for i, e := range s.layout[heavy] {
			gain := -(reliefs[i].growth + cost + s.growth(to.rank, reliefs[i].share-s.share(f)))
			if gain > best.gain && e != Empty && !s.holds(to.rank, e) && (f == Empty || s.coverageOf(s.holders[f], to.rank, -1) == s.coverage(f)) {
				best = step{slot{heavy, i}, to, false, gain}
			}
		}
	}
	for _, r := range s.live {
		if s.free[r] > 0 {
			try(s.slotOf(r, Empty), 0)
		}
	}
	for f, ranks := range s.holders {
		if n := len(ranks) - 1; n >= 2 {
			all, d := s.regrowth(f, n), s.weights[f]/int64(n)-s.shares[f]
			for _, r := range ranks {
				try(s.slotOf(r, f), all-s.growth(r, d))
			}
		}
	}
	return best
}
