package collectives

import (
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

// These tests check that a rank counts as arrived even if its contribution is not in its staging buffer. Otherwise a rank that is paused at
// that point, and then resumes, would look like part of a deadlock.

// Rank 1 has contributed to operation 1 but not returned from it, so rank 0's only staging buffer is in use when it reaches operation 2.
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

// The peer is on another host, and rank 0's contribution exceeds a staging buffer, so it travels only over the link.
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
