package collectives

import (
	"slices"
)

// An exploration is fast because the production code runs each step only once. A state is a plain value, with a cell for each word, for the
// contents of each staging buffer, and for each thread's position. A step depends on only some cells, which the method needs hashes. The
// first time that a step meets a combination of their values, the world is replayed to that state, the production code runs the step, and
// the changed cells are recorded. Later, the step is applied from that record. Rerunning the code from the start for each state would not
// finish for three ranks.
//
// Two checks show that needs omits nothing. A replayed world must be in exactly the predicted state, and TestStepsAreRemembered runs every
// step in the production code again.

const (
	cellOracle = iota
	cellDec
	cellSleep
	cellCount                   // a word that production does not use; one mutation keeps a counter there
	cellThread                  // the first of six cells, one for each thread's position
	cellRests  = cellThread + 6 // the first of six cells, one for each thread's sleep flags (restAsleep and the following)
	cellRank   = cellRests + 6  // the first cell of rank 0; each rank has rankCells cells, at the offsets below
	rankDone   = 0              // a rank's cells hold its shared words, the contents of its staging buffers, and its results
	rankComing = 1
	rankGhost  = 2
	rankPub    = 3
	rankPlain  = 5
	rankCells  = 7
	stCells    = cellRank + 3*rankCells
)

// stState is a state of the world. For each cell, it holds the number that an stTable has given to the cell's value.
type stState [stCells]uint32

// stGhost is what a rank has returned. Only the checks read it.
type stGhost struct {
	results [3]stResult
	redone  uint8
}

// stTable assigns a small number to each distinct value, and keeps the value's hash.
type stTable[T comparable] struct {
	ids map[T]uint32
	all []T
	sum []uint64
}

func (x *stTable[T]) id(v T, sum func(T) uint64) uint32 {
	if id, ok := x.ids[v]; ok {
		return id
	}
	if x.ids == nil {
		x.ids = map[T]uint32{}
	}
	id := uint32(len(x.all))
	x.ids[v] = id
	x.all, x.sum = append(x.all, v), append(x.sum, sum(v))
	return id
}

type stDiff struct {
	cell uint8
	to   uint32
}

type stGraph struct {
	w       *stWorld
	cfg     *stConfig
	values  stTable[uint64]
	oracles stTable[stOracle]
	locals  stTable[stLocal]
	ghosts  stTable[stGhost]
	chains  [][3]uint64 // for each oracle state, a hash of the views that each process has installed

	steps map[uint64][]stDiff // the cached effects of steps, keyed by the result of stGraph.needs
	at    []stChoice          // the path that the world has run since its last reset
}

func newGraph(cfg stConfig) *stGraph {
	w := newStWorld(cfg)
	g := &stGraph{w: w, cfg: &w.cfg, steps: map[uint64][]stDiff{}}
	g.value(0) // reserve the number 0 for the zero value in each table
	g.local(stLocal{})
	g.ghost(stGhost{})
	return g
}

func (g *stGraph) value(v uint64) uint32 {
	return g.values.id(v, func(v uint64) uint64 { return mix(1, v) })
}

func (g *stGraph) oracle(o stOracle) uint32 {
	id := g.oracles.id(o, func(o stOracle) uint64 {
		h := uint64(o.dead) | uint64(o.faults)<<8 | uint64(o.n)<<16 | uint64(b2i(o.open))<<24 | uint64(o.named)<<32 | uint64(o.spoke)<<40
		h = mix(h, uint64(o.heard)|uint64(o.most)<<8|uint64(o.at[0])<<16|uint64(o.at[1])<<24|uint64(o.at[2])<<32)
		for _, v := range o.views[:o.n] {
			h = mix(h, uint64(v.members)|v.cut<<8|uint64(v.version)<<16)
		}
		return mix(2, h)
	})
	if int(id) == len(g.chains) {
		var c [3]uint64
		for r := range c {
			for _, v := range o.views[1 : o.at[r]+1] {
				c[r] = mix(c[r], uint64(v.members)|v.cut<<8|uint64(v.version)<<16)
			}
		}
		g.chains = append(g.chains, c)
	}
	return id
}

func (g *stGraph) local(l stLocal) uint32 {
	return g.locals.id(l, func(l stLocal) uint64 {
		h := mix(mix(3, l.hist), uint64(b2i(l.busy)|b2i(l.over)<<1)|uint64(l.access)<<8|uint64(l.slot)<<16|uint64(l.of+1)<<24)
		for _, c := range l.op {
			h = mix(h, uint64(c))
		}
		return h
	})
}

func (g *stGraph) ghost(x stGhost) uint32 {
	return g.ghosts.id(x, func(x stGhost) uint64 {
		h := mix(4, uint64(x.redone))
		for _, q := range x.results {
			h = mix(mix(h, q.epoch<<8|uint64(q.set)), q.sum)
		}
		return h
	})
}

const (
	restAsleep = 1 << iota
	restKnows  // the thread has read the futex word, in order to sleep on it
	restFresh  // the futex word still has the value that the thread read
	restSaid   // the thread has read the waiter word, in order to wake others
	restLast   // the waiter word still has the value that the thread read
)

// read returns the current state of the world.
func (g *stGraph) read() (s stState) {
	w := g.w
	s[cellOracle] = g.oracle(w.oracle)
	s[cellDec] = g.value(le.Uint64(w.words[wordIndex:]))
	sleep := le.Uint32(w.words[wordIndex+256:])
	s[cellSleep] = g.value(uint64(sleep & 1))
	s[cellCount] = g.value(le.Uint64(w.words[wordIndex+448:]))
	for i, t := range w.threads {
		if !w.oracle.alive(t.rank) {
			continue // the threads of a dead rank have no state
		}
		s[cellThread+i] = g.local(t.stLocal)
		s[cellRests+i] = g.value(uint64(b2i(t.asleep)*restAsleep | b2i(t.hasGen)*restKnows | b2i(t.hasGen && t.gen == w.generation())*restFresh |
			b2i(t.hasSaid)*restSaid | b2i(t.hasSaid && t.said == sleep)*restLast))
	}
	for r, x := range w.ranks {
		c := s[cellRank+r*rankCells:][:rankCells]
		c[rankDone] = g.value(le.Uint64(x.mem[firstArea:]))
		c[rankComing] = g.value(le.Uint64(x.mem[firstArea+128:]))
		for i := range w.cfg.depth {
			c[rankPub+i] = g.value(le.Uint64(x.mem[firstArea+areaHeader+i*w.shape.stagingStride():]))
			c[rankPlain+i] = g.value(w.bytes(r, i))
		}
		if w.oracle.alive(r) {
			y := stGhost{redone: x.redone}
			copy(y.results[:], x.results)
			c[rankGhost] = g.ghost(y)
		}
	}
	return s
}

// ghostly reports whether a cell holds a rank's results (stGhost).
func ghostly(cell int) bool { return cell >= cellRank && (cell-cellRank)%rankCells == rankGhost }

// sum returns a cell's contribution to the hash of a state.
func (g *stGraph) sum(cell int, id uint32) uint64 {
	var v uint64
	switch {
	case cell == cellOracle:
		v = g.oracles.sum[id]
	case cell >= cellThread && cell < cellRests:
		v = g.locals.sum[id]
	case ghostly(cell):
		v = g.ghosts.sum[id]
	default:
		v = g.values.sum[id]
	}
	return mix(uint64(cell+1), v)
}

func (g *stGraph) scene(s *stState) stScene {
	x := stScene{cfg: g.cfg, o: &g.oracles.all[s[cellOracle]]}
	for i := range 2 * g.cfg.ranks {
		l := &g.locals.all[s[cellThread+i]]
		x.busy |= uint8(b2i(l.busy)) << i
		if i < g.cfg.ranks {
			x.asleep |= uint8(g.values.all[s[cellRests+i]]&restAsleep) << i
		}
	}
	return x
}

// word returns the cell of the shared word that a thread is about to access. If that word's value does not matter, it returns the unused
// cellCount.
func (l *stLocal) word() int {
	switch l.access {
	case stDec:
		return cellDec
	case stSleep:
		return cellSleep
	case stDone:
		return cellRank + l.of*rankCells + rankDone
	case stCompleting:
		return cellRank + l.of*rankCells + rankComing
	case stPub:
		return cellRank + l.of*rankCells + rankPub + l.slot
	}
	return cellCount
}

// needs returns a hash of all cells that determine the effect of a choice.
func (g *stGraph) needs(s *stState, c stChoice, settled bool) uint64 {
	n := g.cfg.ranks
	h := mix(5, uint64(c.do)|uint64(c.a)<<8|uint64(c.b)<<16)
	add := func(cells ...uint32) {
		for _, x := range cells {
			h = mix(h, uint64(x))
		}
	}
	if c.do != stStep {
		r := int(c.a)
		add(s[cellOracle], s[cellDec], s[cellThread+r], s[cellThread+n+r], s[cellRests+r], s[cellRests+n+r], s[cellRank+r*rankCells+rankGhost])
		return h
	}
	id := s[cellThread+int(c.a)]
	l := &g.locals.all[id]
	add(id, s[l.word()])
	if g.cfg.reduced { // a reduced step also depends on whether any thread sleeps, and may continue with a load of any word
		some := uint64(0)
		for _, x := range s[cellRests : cellRests+n] {
			some |= g.values.all[x] & (restAsleep | restFresh)
		}
		add(uint32(some))
		if l.access == stGen {
			add(s[cellDec])
			for q := range n {
				add(s[cellRank+q*rankCells+rankDone])
				add(s[cellRank+q*rankCells:][rankPub:rankCells]...)
			}
		}
	}
	if l.access == stGen || l.access == stSleep {
		add(s[cellSleep])
		add(s[cellRests : cellRests+2*n]...)
	}
	if int(c.a) >= n {
		add(s[cellOracle])
		return h
	}
	r := int(c.a)
	add(s[cellRests+r], uint32(b2i(settled)))
	add(s[cellRank+r*rankCells:][:rankCells]...)
	h = mix(h, g.chains[s[cellOracle]][r])
	later := uint64(0) // for each operation, the latest epoch in which another rank has returned from it
	for q := range n {
		if q == r {
			continue
		}
		o := s[cellRank+q*rankCells:][:rankCells]
		if l.op == "after" || l.access == stPub {
			add(o[rankPub:]...)
		}
		for i, x := range g.ghosts.all[o[rankGhost]].results {
			if x.epoch > 1 {
				later = max(later&(0xff<<(8*i)), x.epoch<<(8*i)) | later&^(0xff<<(8*i))
			}
		}
	}
	return mix(h, later)
}

// step returns the cells that a choice changes in state s, from the cache if possible. path leads to s.
func (g *stGraph) step(path []stChoice, s *stState, c stChoice, settled bool) []stDiff {
	needs := g.needs(s, c, settled)
	ds, ok := g.steps[needs]
	if !ok {
		ds = g.learn(path, s, c)
		g.steps[needs] = ds
	} else if g.cfg.again {
		if now := g.learn(path, s, c); !slices.Equal(ds, now) {
			g.w.fail("the exploration forgets something: a step changes %v, and changed %v before", now, ds)
		}
	}
	return ds
}

// learn replays the path to a state, and runs the choice in the production code.
func (g *stGraph) learn(path []stChoice, s *stState, c stChoice) (ds []stDiff) {
	w := g.w
	if n := len(g.at); n == 0 || n > len(path) || !slices.Equal(g.at, path[:n]) {
		w.reset()
		g.at = g.at[:0]
	}
	for _, c := range path[len(g.at):] {
		w.do(c)
	}
	for i, v := range g.read() {
		if v != s[i] {
			w.fail("the exploration forgets something: the way to the state leads to another, cell %d differs", i)
		}
	}
	w.do(c)
	g.at = append(append(g.at[:0], path...), c)
	for i, v := range g.read() {
		if v == s[i] {
			continue
		}
		ds = append(ds, stDiff{uint8(i), v})
		if r := (i - cellRank) / rankCells; i >= cellRank && !ghostly(i) && c != (stChoice{stStep, uint8(r), 0}) {
			w.fail("P4: the area of rank %d was changed by another", r)
		}
	}
	return ds
}

// agree checks two properties of the live members of the newest view. No two of them have returned different results. None has returned
// from an operation in an old version if the cut assigns that operation to a later one.
func (g *stGraph) agree(s *stState) {
	o := &g.oracles.all[s[cellOracle]]
	returned := func(r int) *[3]stResult { return &g.ghosts.all[s[cellRank+r*rankCells+rankGhost]].results }
	members := o.view().members &^ o.dead
	for r := range g.cfg.ranks {
		if members&(1<<r) == 0 {
			continue
		}
		for i, a := range returned(r) {
			if a.epoch == 0 {
				continue
			}
			for n, v := range o.views[:o.n] {
				if n > 0 && v.version == n && a.epoch <= uint64(n) && uint64(i+1) > v.cut {
					g.w.fail("P3: rank %d returned from operation %d in version %d, and version %d begins after operation %d", r, i+1, a.epoch, n+1, v.cut)
				}
			}
			for q := range r {
				if b := returned(q)[i]; members&(1<<q) != 0 && b.epoch != 0 && a != b {
					g.w.fail("P1: operation %d: rank %d returned %+v, rank %d %+v", i+1, q, b, r, a)
				}
			}
		}
	}
}

// outcome hashes the results of a path, without its steps.
func (g *stGraph) outcome(s *stState) uint64 {
	o := &g.oracles.all[s[cellOracle]]
	h := mix(6, uint64(o.dead))
	for _, v := range o.views[:o.n] {
		h = mix(h, uint64(v.members)|v.cut<<8|uint64(v.version)<<16)
	}
	h = mix(h, g.sum(cellDec, s[cellDec]))
	for i := cellRank; i < stCells; i++ {
		switch k := (i - cellRank) % rankCells; {
		case k == rankGhost:
			for _, q := range g.ghosts.all[s[i]].results {
				h = mix(mix(h, q.epoch<<8|uint64(q.set)), q.sum)
			}
		case k >= rankPlain && s[i-rankPlain+rankPub] == 0: // the contents of a staging buffer without a stamp do not matter, because no rank reads them
		default:
			h = mix(h, g.sum(i, s[i]))
		}
	}
	return h
}
