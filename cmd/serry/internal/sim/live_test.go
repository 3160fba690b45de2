package sim

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/long"
)

// TestTheLastGoesOn kills all ranks of one host but one, at once or nearly: it goes on alone, and lets others in.
func TestTheLastGoesOn(t *testing.T) {
	long.Slow(t)
	var r Runner
	alone := 0
	for seed := range uint64(150) {
		w := r.run(seed+1, &Options{Ranks: 2 + int(seed)%7, Hosts: 1, Kinds: []Kind{CrashAllButOne}, Without: []int{1, 2, 3, 4, 5, 6}})
		require.Empty(t, w.Bad, "seed %d", seed+1)
		require.True(t, w.alive() && w.settled(), "seed %d: nobody goes on", seed+1)
		for _, p := range w.procs {
			for i := range p.events {
				if e := &p.events[i]; e.Kind == history.Return && e.Outcome == history.OK && e.Group == 1 && e.Op == history.AllReduce && e.Set.Len() == 1 {
					alone++
					break
				}
			}
		}
	}
	require.Greater(t, alone, 100, "so many were alone for a while, and completed something")
}
