package collectives

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
)

// exchangeWithout steps the live ranks and delivers their frames, but loses those from one rank to the ranks in deaf. It returns the ranks
// whose operation has ended.
func (w *sim) exchangeWithout(k *task, from int, deaf ...int) (done []int) {
	for range 10 {
		for _, x := range w.ranks {
			for _, to := range deaf {
				w.wire[from*len(w.ranks)+to] = nil
			}
			if x.dead {
				continue
			}
			for sender := range w.ranks {
				for w.deliver(sender, x.rank) {
				}
			}
			if o, _ := x.step(); o != nil {
				require.NoError(w.t, k.verify(x, o))
				done = append(done, x.rank)
			}
		}
	}
	slices.Sort(done)
	return done
}

// The data of rank 0 reaches only rank 1, which returns. Rank 0 dies. Rank 2 gets its part from rank 1 and returns too, and then rank 1 dies.
// Rank 3 must get its part from rank 2.
func TestWholeInputSurvivesTwoDeaths(t *testing.T) {
	for _, kind := range []Kind{AllToAll, ReduceScatter, Broadcast, Scatter, Gather, Reduce} {
		for name, place := range map[string]func(int) int{"apart": func(r int) int { return r }, "0 and 1 share a host": func(r int) int { return max(r, 1) }} {
			t.Run(kind.String()+", "+name, func(t *testing.T) {
				w := setup{place: place, plan: plan.OneShot}.sim(t, 4, testSlot, 1)
				k := &task{kind: kind, dt: dtype.I32, op: dtype.Sum, n: 24, size: 4, uneven: kind == AllToAll}
				if kind == Gather || kind == Reduce {
					k.root = 3
				}
				for _, x := range w.ranks {
					x.start(k.call(x.rank), true)
				}
				require.Equal(t, []int{0, 1}, w.exchangeWithout(k, 0, 2, 3))
				w.kill(0)
				w.install(func() bool { return true })
				require.Equal(t, []int{2}, w.exchangeAsked(k, 2))
				w.kill(1)
				w.run(func(x *simRank, o *Op) {
					require.NoError(t, k.verify(x, o))
					require.Equal(t, 4, o.Ver.N)
				})
			})
		}
	}
}

// exchangeAsked lets only one rank step, until its operation has ended.
func (w *sim) exchangeAsked(k *task, rank int) (done []int) {
	held := map[*simRank][]*Op{}
	for _, x := range w.ranks {
		if x.rank != rank {
			held[x], x.queue = x.queue, nil
		}
	}
	done = w.exchangeWithout(k, 0)
	for x, queue := range held {
		x.queue = queue
	}
	return done
}

// Only rank 3 has a large input. The others send all of theirs, and yet none may return while rank 2 lacks its part from rank 3.
func TestOneLargeInputNeedsTheHop(t *testing.T) {
	w := setup{place: placements["apart"], plan: plan.OneShot}.sim(t, 4, testSlot, 1)
	size := func(from int) int { return []int{8, 8, 8, 2 * testSlot}[from] }
	for r, x := range w.ranks {
		c := &Call{Kind: AllToAll, DType: dtype.U8, InParts: slices.Repeat([]int{size(r)}, 4), OutParts: []int{8, 8, 8, size(3)}}
		c.In, c.Out = make([]byte, 4*size(r)), make([]byte, 24+size(3))
		require.Equal(t, r < 3, x.start(c, true).h.whole)
	}
	require.Empty(t, w.exchangeWithout(nil, 3, 2))
	w.kill(3)
	w.run(func(_ *simRank, o *Op) { require.Equal(t, 3, o.Ver.N) })
}
