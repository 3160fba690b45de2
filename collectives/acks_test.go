package collectives

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/wire"
)

// afterBarrier returns ranks on hosts of their own. Rank 0 has completed a barrier, and its frames are still on the links.
func afterBarrier(t *testing.T, ranks, depth int) (w *sim, acks func() int) {
	w = newSim(t, ranks, ranks, Shape{SlotBytes: testSlot, Depth: depth, Lanes: 1})
	for _, x := range w.ranks {
		x.start(&Call{Kind: Barrier}, false)
	}
	for i := 0; i < 100 && w.ranks[0].comm.Done() == 0; i++ {
		for r, x := range w.ranks {
			for from := range w.ranks {
				w.deliver(from, r)
			}
			x.step()
		}
	}
	require.Equal(t, uint64(1), w.ranks[0].comm.Done())
	return w, func() (n int) {
		for _, link := range w.wire[:ranks] {
			for _, f := range link {
				if f.Kind == wire.KindDone {
					n++
				}
			}
		}
		return n
	}
}

func TestAcknowledgementWaitsForDataButIsNotLeftOut(t *testing.T) {
	w, acks := afterBarrier(t, 2, 4)
	c := w.ranks[0].comm
	for range ackPatience {
		_, more := c.Acknowledge()
		require.True(t, more)
		require.Zero(t, acks())
	}
	c.Acknowledge()
	require.Equal(t, 1, acks())
	_, more := c.Acknowledge()
	require.False(t, more || c.Untold())
}

func TestAcknowledgementsOfALargeGroupTakeTurns(t *testing.T) {
	w, acks := afterBarrier(t, 21, 2)
	for _, want := range []int{8, 16, 20} {
		unfinished, _ := w.ranks[0].comm.Acknowledge()
		require.Equal(t, want, acks())
		require.Equal(t, want < 20, unfinished)
	}
	require.False(t, w.ranks[0].comm.Untold())
}
