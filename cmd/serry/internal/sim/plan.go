package sim

import (
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/pg"
)

// draw returns n different random slots below of, sorted.
func (w *World) draw(n, of int) (s []int) {
	for len(s) < n {
		if x := w.rnd.IntN(of); !slices.Contains(s, x) {
			s = append(s, x)
		}
	}
	slices.Sort(s)
	return s
}

// plan draws the program: at least 20 operations in at least two groups, with a Boundary after every few.
func (w *World) plan() {
	mode := func() pg.Mode { return pg.Mode(w.rnd.IntN(2)) }
	opts := func() pg.Options {
		o := pg.Options{Mode: mode(), Timeout: w.limits.op * w.pace.factor(), SlotBytes: slotBytes * w.scale(), Depth: 1 + w.rnd.IntN(4)}
		if w.chance(0.6) { // force one of the plans that keep the order of summation
			o.Plan = plan.ID(w.rnd.IntN(int(plan.Rabenseifner)))
		}
		if o.Mode == pg.Raise && w.chance(0.5) {
			o.Pairs = true
		}
		return o
	}
	sub := func(parent int) {
		of := w.size
		k := 2 + w.rnd.IntN(max(1, of-1))
		w.kinds = append(w.kinds, opts())
		w.steps = append(w.steps, step{op: history.Sub, group: parent, child: len(w.kinds) - 1, slots: w.draw(min(k, of), of), opts: w.kinds[len(w.kinds)-1]})
	}
	w.kinds = append(w.kinds, pg.Options{Mode: mode(), Timeout: w.limits.op * w.pace.factor(), SlotBytes: slotBytes * w.scale(), Depth: 1 + w.rnd.IntN(4)})
	for range 1 + w.rnd.IntN(2) {
		sub(0)
	}
	w.steps = append(w.steps, step{op: history.Barrier, group: 1})
	ops := leastOperations + w.rnd.IntN(10)
	open := len(w.kinds)
	closed := map[int]bool{}
	for n := 0; n < ops; {
		if w.chance(0.25) {
			w.steps = append(w.steps, step{op: history.Boundary})
		}
		switch {
		case w.chance(0.03) && open < 5:
			sub(0)
			open++
			n++
			continue
		case w.chance(0.02) && n > ops/2:
			if g := 1 + w.rnd.IntN(len(w.kinds)-1); !closed[g] {
				closed[g] = true
				w.steps = append(w.steps, step{op: history.Close, group: g})
				n++
			}
			continue
		}
		g := w.rnd.IntN(len(w.kinds))
		if closed[g] {
			continue
		}
		run := 1
		if w.chance(0.3) {
			run = 2 + w.rnd.IntN(4)
		}
		for range run {
			st := step{group: g, async: run > 1, n: 1 + w.rnd.IntN(8), inPlace: w.chance(0.3)}
			if w.chance(w.largeShare) {
				st.n = w.large
			}
			if w.chance(0.1) {
				st.cut = 1 + w.rnd.IntN(st.n)
			}
			st.root = w.rnd.IntN(w.size)
			switch k := w.rnd.IntN(14); {
			case k < 4:
				st.op = history.AllReduce
			case k < 5:
				st.op = history.AllGather
			case k < 6:
				st.op = history.AllToAll
			case k < 7:
				st.op = history.Broadcast
			case k < 8:
				st.op = history.Barrier
			case k < 12:
				st.op = []history.Op{history.Reduce, history.ReduceScatter, history.Gather, history.Scatter}[k-8]
			default:
				st.op = history.AllReduce
				if w.kinds[g].Pairs && run == 1 {
					st.op, st.n = history.Pair, 1+w.rnd.IntN(8)
				}
			}
			w.steps = append(w.steps, st)
			n++
		}
	}
	w.steps = append(w.steps, step{op: history.Boundary})
}
