package collectives

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// laggard returns four ranks of which all but rank 1 have returned from operation 1. Rank 1 has contributed to it.
func laggard(t *testing.T, hosts int) *sim {
	w := newSim(t, hosts, 4, Shape{SlotBytes: testSlot, Depth: 2, Lanes: 1})
	for _, x := range w.ranks {
		x.start(&Call{Kind: Barrier}, false)
	}
	w.ranks[1].step()
	for range 20 {
		for _, r := range []int{0, 2, 3} {
			for from := range w.ranks {
				w.deliver(from, r)
			}
			w.ranks[r].step()
			w.ranks[r].comm.Tell()
		}
	}
	require.Equal(t, uint64(1), w.ranks[0].comm.Done())
	require.Zero(t, w.ranks[1].comm.Done())
	return w
}

// An old version is kept for a member that has yet to complete its operations, but not after that member has died too.
func TestVersionIsKeptOnlyForSurvivors(t *testing.T) {
	for _, hosts := range []int{1, 2} {
		w := laggard(t, hosts)
		c := w.ranks[0].comm
		w.kill(2)
		w.install(nil)
		c.Tidy()
		require.Equal(t, uint64(1), c.first.Load().Epoch, "rank 1 may still ask for the contribution of rank 2")
		w.kill(1)
		w.install(nil)
		c.Tidy()
		require.Equal(t, uint64(3), c.first.Load().Epoch, "%d hosts", hosts)
	}
}

// A cut includes an operation, so the group holds the old version for it. A later cut excludes that operation, which will then never
// complete in the old version. The group must drop that version, even if it runs no further operation.
func TestRetractedCutKeepsNoVersion(t *testing.T) {
	w := newSim(t, 1, 3, Shape{SlotBytes: testSlot, Depth: 2, Lanes: 1})
	c := w.ranks[0].comm
	c.Install(2, 1, w.members(0, []int{0, 1}), "")
	c.Tidy()
	require.Equal(t, uint64(1), c.first.Load().Epoch)
	c.Install(3, 0, w.members(0, []int{0}), "")
	c.Tidy()
	require.Equal(t, uint64(3), c.first.Load().Epoch)
}
