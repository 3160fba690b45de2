package pg

// Place tells package ep where the program is. iteration changes at each Boundary and each admission. admitted
// is the epoch of this process's admission while it is on probation, and otherwise 0.
func (p epPort) Place() (iteration, boundary, admitted uint64) {
	b := &p.g.w.boundaries
	return b.iterations.Load(), b.count(), p.g.proc.probation.admitted.Load()
}

// AlignBoundaries gives Boundary own the number that another rank has for the same point of the program. That
// rank has begun an iteration twice, so the members would never meet for an admission. Programs can see the
// numbers, so nothing changes until an admission has failed.
func (p epPort) AlignBoundaries(own, theirs uint64) {
	if w := p.g.w; w.gate.postponed.Load() {
		w.boundaries.entered.CompareAndSwap(own, theirs)
	}
}

// SetNeeds marks the group as one that runs steps. needs reports whether an expert would have no holder left
// without the leaving group ranks. Any goroutine may call it.
func (p epPort) SetNeeds(needs func(active, leaving Set) bool) { p.g.forEP.needs.Store(&needs) }

// Needed reports whether these world ranks include the last holders of an expert, in any Buffer of this process.
func (p epPort) Needed(ranks Set) bool { return p.g.w.needed(ranks) }

func (w *World) needed(ranks Set) bool {
	for _, g := range w.Groups() {
		needs := g.forEP.needs.Load()
		if needs == nil || g.comm.Failed() {
			continue
		}
		var leaving Set
		for rank, worldRank := range g.worldRanks {
			if ranks.Has(worldRank) {
				leaving.Add(rank)
			}
		}
		if (*needs)(g.comm.Current().Ranks, leaving) {
			return true
		}
	}
	return false
}
