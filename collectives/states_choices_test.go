package collectives

import (
	"fmt"
	"math/bits"
	"strings"
)

// stDo is a kind of choice: one of the things that can happen next in an exploration.
type stDo uint8

const (
	stStep    stDo = iota // thread a runs to its next scheduling point
	stCrash               // rank a dies
	stClose               // the event loop of rank a begins to close the control word, for a view change that evicts the ranks in b
	stDecide              // the view change is decided, and rank a begins to install it
	stInstall             // rank a begins to install the next view
)

type stChoice struct {
	do   stDo
	a, b uint8
}

func (w *stWorld) describe(c stChoice) string {
	switch c.do {
	case stStep:
		t := w.threads[c.a]
		if t.op == "" {
			return fmt.Sprintf("%v: begins", t)
		}
		s := fmt.Sprintf("%v: %s %v", t, t.op, t.access)
		if t.of >= 0 && t.access == stPub {
			s += fmt.Sprintf(" of slot %d", t.slot)
		}
		if t.of >= 0 && t.of != t.rank {
			s += fmt.Sprintf(" of rank %d", t.of)
		}
		return s
	case stCrash:
		return fmt.Sprintf("rank %d dies", c.a)
	case stClose:
		return fmt.Sprintf("loop of rank %d closes the word for epoch %d without %b", c.a, w.oracle.n+1, c.b)
	case stDecide:
		return fmt.Sprintf("the change is decided, rank %d installs it", c.a)
	}
	return fmt.Sprintf("rank %d installs the view", c.a)
}

// runs returns the thread that a choice runs, or -1 if it runs none.
func (c stChoice) runs(ranks int) int {
	switch c.do {
	case stStep:
		return int(c.a)
	case stCrash:
		return -1
	}
	return ranks + int(c.a)
}

// stScene is the part of a state that determines the possible choices.
type stScene struct {
	cfg          *stConfig
	o            *stOracle
	busy, asleep uint8 // bit masks of threads; a dead rank's threads are in neither
}

func (w *stWorld) scene() *stScene {
	s := &stScene{cfg: &w.cfg, o: &w.oracle}
	for i, t := range w.threads {
		if w.oracle.alive(t.rank) {
			s.busy |= uint8(b2i(t.busy)) << i
			s.asleep |= uint8(b2i(t.asleep)) << i
		}
	}
	return s
}

// enabled returns the bit mask of the threads that can take a step.
func (s *stScene) enabled() uint8 { return s.busy &^ s.asleep }

// settled reports whether no view change is running or still possible.
func (s *stScene) settled() bool {
	o := s.o
	return o.faults == 0 && !o.open && o.view().members&o.dead == 0 && s.busy>>s.cfg.ranks == 0
}

// choices appends every choice that is possible in this state.
func (s *stScene) choices(cs []stChoice) []stChoice {
	cfg, o := s.cfg, s.o
	if s.busy&(1<<cfg.ranks-1) == 0 {
		return cs // every live rank has returned from all its operations
	}
	add := func(do stDo, a int, b uint8) { cs = append(cs, stChoice{do, uint8(a), b}) }
	for m := s.enabled(); m != 0; m &= m - 1 {
		add(stStep, bits.TrailingZeros8(m), 0)
	}
	view := o.view()
	living := view.members &^ o.dead
	room := int(o.n) < len(o.views)
	for r := range cfg.ranks {
		bit := uint8(1) << r
		if o.faults > 0 && cfg.crash && living&bit != 0 && living != bit {
			add(stCrash, r, 0)
		}
		if !o.alive(r) || s.busy&(bit<<cfg.ranks) != 0 {
			continue
		}
		if int(o.at[r]) < int(o.n)-1 && o.views[o.at[r]+1].members&bit != 0 {
			add(stInstall, r, 0)
		}
		if o.gone(r) || o.at[r] != o.n-1 || !room {
			continue
		}
		if o.open {
			if more := view.members & o.dead &^ o.named; more != 0 { // another rank has died, so a new ballot must evict it too
				add(stClose, r, o.named|more)
				continue
			}
			if o.spoke&bit == 0 && (cfg.all || o.named&bit == 0) && (!cfg.reduced || cfg.all || o.named == 0) {
				add(stClose, r, o.named)
			}
			if members := view.members &^ o.named; members&bit != 0 && members&^o.heard == 0 {
				add(stDecide, r, 0)
			}
			continue
		}
		lost := view.members & o.dead
		if lost != 0 {
			add(stClose, r, lost)
		}
		for q := range cfg.ranks {
			if o.faults > 0 && cfg.stop && living&(1<<q) != 0 && living != 1<<q && (cfg.all || q != r) {
				add(stClose, r, lost|1<<q)
			}
		}
		if o.faults > 0 && cfg.empty && lost == 0 {
			add(stClose, r, 0)
		}
	}
	return cs
}

// do carries out a choice in the production code.
func (w *stWorld) do(c stChoice) {
	o, r := &w.oracle, int(c.a)
	begin := func(tag uint64, f func(*stThread)) {
		t := w.threads[w.cfg.ranks+r]
		t.hist = mix(tag, uint64(o.n))
		t.stTally = stTally{from: t.hist, closes: c.do == stClose}
		t.start(f)
		t.step()
	}
	switch c.do {
	case stStep:
		w.threads[c.a].step()
	case stCrash:
		o.dead |= 1 << r
		o.faults--
		w.threads[r].kill()
		w.threads[w.cfg.ranks+r].kill()
	case stClose:
		if !o.open {
			o.open, o.named, o.spoke, o.heard, o.most = true, c.b, 0, 0, 0
			if c.b == 0 || c.b&^o.dead != 0 {
				o.faults--
			}
		} else if c.b != o.named {
			o.named, o.spoke, o.heard, o.most = c.b, 0, 0, 0
		}
		begin(3, w.close)
	case stDecide:
		v := stView{members: o.view().members &^ o.named, version: int(o.n)}
		if o.named == 0 {
			v.version = o.view().version
		} else {
			v.cut = uint64(o.most)
		}
		o.views[o.n] = v
		o.n++
		o.open, o.named, o.spoke, o.heard, o.most = false, 0, 0, 0, 0
		begin(4, w.install)
	case stInstall:
		begin(4, w.install)
	}
}

// stuck returns a description of the violation if a survivor is waiting although no survivor can advance, and otherwise "".
func (s *stScene) stuck(cs []stChoice) string {
	alive := s.o.survivors()
	for _, c := range cs {
		switch c.do {
		case stStep:
			if alive&(1<<(int(c.a)%s.cfg.ranks)) != 0 {
				return ""
			}
		case stCrash:
		case stClose:
			if s.o.open || c.b != 0 && c.b&^s.o.dead == 0 { // any other close is an injected fault, which progress must not depend on
				return ""
			}
		default:
			return ""
		}
	}
	for r := range s.cfg.ranks {
		if alive&s.busy&(1<<r) != 0 {
			return fmt.Sprintf("P5: rank %d sleeps for ever", r)
		}
	}
	return ""
}

// story replays the choices, and returns a readable trace of them.
func (w *stWorld) story(path []stChoice) string {
	var b strings.Builder
	w.bad = ""
	w.reset()
	w.trace = func(f string, a ...any) { fmt.Fprintf(&b, "           "+f+"\n", a...) }
	for i, c := range path {
		fmt.Fprintf(&b, "  %4d  %s\n", i, w.describe(c))
		w.do(c)
	}
	w.trace = nil
	return b.String() + w.state()
}
