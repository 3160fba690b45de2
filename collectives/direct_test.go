package collectives

import (
	"math/rand/v2"
	"testing"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

// settled returns ranks that have run enough operations to know which of them share memory.
func settled(t *testing.T, hosts, size int) *sim {
	w := newSim(t, hosts, size, Shape{SlotBytes: testSlot, Depth: 1, Lanes: 1})
	for _, x := range w.ranks {
		x.start(&Call{Kind: Barrier}, false)
	}
	w.run(func(*simRank, *Op) {})
	return w
}

// A rank that cancels gets its buffers back at once, and the others learn of it later. They must complete with the right result, or not at
// all.
func TestInputOfRankThatCancels(t *testing.T) {
	long.Slow(t)
	completed := 0
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 1))
		w := settled(t, 1, 2+r.IntN(2))
		k := &task{kind: []Kind{AllReduce, kinds[1+r.IntN(len(kinds)-1)]}[seed%2], dt: dtype.I32, op: dtype.Sum, n: testSlot / 2 * (1 + r.IntN(4)),
			size: len(w.ranks), inPlace: r.IntN(2) == 0, seed: seed}
		var inputs [][]byte
		for _, x := range w.ranks {
			c := k.call(x.rank)
			inputs = append(inputs, x.share(c))
			x.start(c, false)
		}
		steps := 1 + r.IntN(5) // the steps that rank 0 takes before it cancels
		for range 100 {
			x := w.ranks[r.IntN(k.size)]
			if x.rank == 0 && steps == 0 {
				continue
			}
			if o, _ := x.step(); o != nil {
				require.NoError(t, k.verify(x, o), "seed %d", seed)
				completed++
			}
			if x.rank == 0 {
				steps--
				if steps == 0 {
					clear(inputs[0])
				}
			}
		}
	}
	require.NotZero(t, completed)
}

func TestPartsAreWholeElements(t *testing.T) {
	b := make([]byte, 12)
	c := Call{Kind: AllToAll, DType: dtype.F32, In: b, Out: b, InParts: []int{6, 6}, OutParts: []int{6, 6}}
	require.ErrorContains(t, c.check(2, 0), "not whole elements")
}

// An input in the Heap never passes through the staging buffer, and its owner waits for the slowest reader.
func TestHeapInputIsReadDirectly(t *testing.T) {
	for _, kind := range []Kind{AllGather, AllToAll, Broadcast, ReduceScatter, Scatter, Reduce, Gather} {
		w := settled(t, 1, 2)
		k := &task{kind: kind, dt: dtype.I32, op: dtype.Sum, n: 3 * testSlot, size: 2}
		if kind == Reduce || kind == Gather {
			k.root = 1
		}
		owner, reader, c := w.ranks[0], w.ranks[1], k.call(0)
		owner.share(c)
		owner.start(c, true)
		reader.comm.Step(reader.start(k.call(1), true), false)
		owner.step()
		require.Equal(t, []int{1}, owner.comm.Missing(1, 2, 0).Slots(), kind)
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
		require.Equal(t, make([]byte, testSlot), owner.comm.own.staging[0].data, kind)
	}
}

func TestAllGatherInputInAnotherRanksPart(t *testing.T) {
	w := settled(t, 1, 2)
	k := &task{kind: AllGather, dt: dtype.I32, n: 3 * testSlot, size: 2, inPlace: true}
	for _, x := range w.ranks {
		c := k.call(x.rank)
		c.In = c.Out[:copy(c.Out, c.In)]
		x.start(c, false)
	}
	w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
}
