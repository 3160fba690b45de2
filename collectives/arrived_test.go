package collectives

import (
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

// A rank has arrived also where its contribution does not stand in its slot: one that is stopped there and goes on must not be
// taken for one of a ring (found by serry sim, mended in cc1d212).

// Rank 1 has given to operation 1 and not returned from it. So the only slot of rank 0 is taken, as it comes to operation 2.
func TestRankWaitingForStagingBufferHasArrived(t *testing.T) {
	w := newSim(t, 1, 2, Shape{SlotBytes: testSlot, Depth: 1, Lanes: 1})
	a, b := w.ranks[0], w.ranks[1]
	a.start(&Call{Kind: Barrier}, false)
	b.start(&Call{Kind: Barrier}, false)
	b.step()
	for range 10 {
		a.step()
	}
	require.Empty(t, a.queue)
	require.Equal(t, uint64(1), a.comm.Arrived())
	a.start(&Call{Kind: Barrier}, false)
	a.step()
	require.Equal(t, uint64(2), a.comm.Arrived())
}

// The other one is on another host, and what rank 0 gives is larger than a slot: it goes over the link alone.
func TestRankThatSentLargeContributionHasArrived(t *testing.T) {
	for _, id := range []plan.ID{plan.OneShot, plan.Slices} {
		w := setup{plan: id}.sim(t, 2, testSlot, 1)
		a := w.ranks[0]
		a.start(&Call{Kind: AllReduce, DType: dtype.I64, Reduce: dtype.Sum, In: make([]byte, 3*testSlot), Out: make([]byte, 3*testSlot)}, false)
		require.Zero(t, a.comm.Arrived())
		a.step()
		require.Equal(t, uint64(1), a.comm.Arrived())
	}
}

func TestLastOfCore(t *testing.T) {
	w := settled(t, 1, 4)
	for _, r := range []int{3, 2, 1, 0} {
		w.ranks[r].comm.Cores(nil, r/2, 1)
	}
	w.startAll(&task{kind: Barrier, size: 4})
	x := w.ranks[0]
	x.step()
	w.ranks[2].step()
	require.False(t, x.comm.LastOfCore(x.queue[0]))
	w.ranks[1].step()
	require.True(t, x.comm.LastOfCore(x.queue[0]))
}
