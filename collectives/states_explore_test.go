package collectives

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"time"
)

// stReport is the result of an exploration.
type stReport struct {
	states, edges, deepest int
	learned                int            // the distinct steps that ran in the production code; all others were taken from the cache
	ends                   map[uint64]int // how many paths ended with each outcome
	complete               bool
	took                   time.Duration
	bad                    string
}

func (r stReport) String() string {
	s := fmt.Sprintf("%d states, %d steps between them (%d different), paths of at most %d steps to %d ends, %v",
		r.states, r.edges, r.learned, r.deepest, len(r.ends), r.took.Round(time.Millisecond))
	if !r.complete {
		s += " (not all of them)"
	}
	return s
}

// stFrame is one state on the current path of the depth-first search.
type stFrame struct {
	s            stState
	key          uint64 // the hash of s
	last         int8   // the thread that ran last
	used         int8   // the number of preemptions on the path so far
	settled      bool
	enabled      uint8
	lo, hi, next int // this state's choices are stExplorer.all[lo:hi], and next is the first that has not been tried
}

type stExplorer struct {
	*stGraph
	visited stSet
	frames  []stFrame
	near    [1 << 12]uint16 // counts the frames by the low bits of their keys, to rule out a cycle quickly
	all     []stChoice      // the choices of all frames
	path    []stChoice
	rep     stReport
}

// explore visits every state that the configuration allows, depth first.
func explore(cfg stConfig) stReport {
	x := &stExplorer{stGraph: newGraph(cfg)}
	defer x.w.end()
	begun := time.Now()
	x.rep.ends = map[uint64]int{}
	x.enter(x.first())
	for len(x.frames) > 0 && x.w.bad == "" {
		f := &x.frames[len(x.frames)-1]
		if f.next == f.hi {
			x.leave()
			continue
		}
		c := x.all[f.next]
		f.next++
		x.rep.edges++
		n := x.after(f, c)
		x.path = append(x.path, c)
		if x.w.bad == "" && !x.enter(n) {
			x.path = x.path[:len(x.path)-1]
		}
		if cfg.limit > 0 && x.visited.n >= cfg.limit {
			break
		}
	}
	x.rep.complete = len(x.frames) == 0
	x.rep.states, x.rep.learned, x.rep.took = x.visited.n, len(x.steps), time.Since(begun)
	if x.w.bad != "" {
		x.rep.bad = x.w.bad
		x.rep.bad += "\n" + x.w.story(x.path)
	}
	return x.rep
}

// first resets the world, and returns its initial state.
func (x *stExplorer) first() stFrame {
	x.w.reset()
	x.at = x.at[:0]
	f := stFrame{s: x.read(), last: -1}
	for i, id := range f.s {
		f.key ^= x.sum(i, id)
	}
	return f
}

// wander follows random paths. The production code runs every step, even those that are cached.
func wander(cfg stConfig, paths int) stReport {
	cfg.again = true
	x := &stExplorer{stGraph: newGraph(cfg)}
	defer x.w.end()
	dice := rand.New(rand.NewPCG(1, 2))
	for ; paths > 0 && x.w.bad == ""; paths-- {
		x.path = x.path[:0]
		for f := x.first(); x.w.bad == ""; x.rep.edges++ {
			sc := x.scene(&f.s)
			f.settled, x.all = sc.settled(), sc.choices(x.all[:0])
			if len(x.all) == 0 {
				break
			}
			c := x.all[dice.IntN(len(x.all))]
			if sc.o.faults > 0 && c.do != stStep && dice.IntN(20) > 0 { // usually postpone a fault, so that faults also happen late in a path
				c = x.all[0]
			}
			f = x.after(&f, c)
			x.path = append(x.path, c)
		}
	}
	x.rep.learned = len(x.steps)
	if x.w.bad != "" {
		x.rep.bad = x.w.bad
		x.rep.bad += "\n" + x.w.story(x.path)
	}
	return x.rep
}

// enter appends a state to the path, unless it has been visited. It reports whether it did.
func (x *stExplorer) enter(f stFrame) bool {
	cfg, key := x.cfg, f.key
	if cfg.switches >= 0 {
		key = mix(key, uint64(uint8(f.last))|uint64(f.used)<<8)
	}
	near := &x.near[f.key%uint64(len(x.near))]
	if !x.visited.add(key) {
		for i := 0; *near > 0 && i < len(x.frames); i++ {
			if x.frames[i].key == f.key { // only a livelock can return to a state on the path
				x.w.fail("P5: a state comes back: somebody goes round without end")
			}
		}
		return false
	}
	*near++
	sc := x.scene(&f.s)
	f.lo, f.next, f.settled, f.enabled = len(x.all), len(x.all), sc.settled(), sc.enabled()
	x.all = sc.choices(x.all)
	if s := sc.stuck(x.all[f.lo:]); s != "" {
		x.w.fail("%s", s)
	}
	if cfg.switches >= 0 && int(f.used) >= cfg.switches {
		n := f.lo
		for _, c := range x.all[f.lo:] {
			if !f.costs(c, cfg.ranks) {
				x.all[n] = c
				n++
			}
		}
		x.all = x.all[:n]
	}
	f.hi = len(x.all)
	if f.lo == f.hi {
		x.rep.ends[x.outcome(&f.s)]++
	}
	x.frames = append(x.frames, f)
	x.rep.deepest = max(x.rep.deepest, len(x.frames))
	return true
}

// leave removes the last state from the path.
func (x *stExplorer) leave() {
	f := &x.frames[len(x.frames)-1]
	x.all = x.all[:f.lo]
	x.near[f.key%uint64(len(x.near))]--
	x.frames = x.frames[:len(x.frames)-1]
	x.path = x.path[:max(len(x.frames)-1, 0)]
}

// after returns the state that a choice leads to.
func (x *stExplorer) after(f *stFrame, c stChoice) stFrame {
	n := stFrame{s: f.s, key: f.key, last: f.last, used: f.used}
	tell := false
	for _, d := range x.step(x.path, &f.s, c, f.settled) {
		i := int(d.cell)
		n.key ^= x.sum(i, n.s[i]) ^ x.sum(i, d.to)
		n.s[i] = d.to
		tell = tell || i == cellOracle || ghostly(i)
	}
	if t := c.runs(x.cfg.ranks); t >= 0 && x.cfg.switches >= 0 {
		n.used += int8(b2i(f.costs(c, x.cfg.ranks)))
		n.last = int8(t)
	}
	if tell {
		x.agree(&n.s)
	}
	return n
}

// costs reports whether a choice preempts a thread that could continue.
func (f *stFrame) costs(c stChoice, ranks int) bool {
	t := c.runs(ranks)
	return t >= 0 && f.last >= 0 && t != int(f.last) && f.enabled&(1<<f.last) != 0
}

// stSet is a compact set of hashes, which takes 10 to 13 bytes for each.
type stSet struct {
	n      int
	shards [256]struct {
		n    int
		keys []uint64
	}
}

// add inserts a key, and reports whether it was new.
func (s *stSet) add(key uint64) bool {
	key = max(key, 1)
	x := &s.shards[key>>56]
	if x.n*5 >= len(x.keys)*4 {
		old := x.keys
		x.keys = make([]uint64, max(64, len(old)*5/4))
		for _, k := range old {
			if k != 0 {
				*placeOf(k, x.keys) = k
			}
		}
	}
	at := placeOf(key, x.keys)
	if *at == key {
		return false
	}
	*at = key
	x.n++
	s.n++
	return true
}

// placeOf returns the position of a key in an open-addressing table, or the free position where it belongs.
func placeOf(key uint64, keys []uint64) *uint64 {
	i, _ := bits.Mul64(key<<8, uint64(len(keys)))
	for keys[i] != 0 && keys[i] != key {
		i++
		if i == uint64(len(keys)) {
			i = 0
		}
	}
	return &keys[i]
}
