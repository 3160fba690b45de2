package sim

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestStallsCoverALimitedShareOfTime(t *testing.T) {
	var b stallBudget
	var stalled time.Duration
	const stall, total = 10 * time.Millisecond, 10 * time.Second
	for now := time.Duration(0); now < total; now += 100 * time.Microsecond {
		if d := b.grant(now, stall); d == stall {
			require.Equal(t, stall/2, b.grant(now, stall/2), "an overlapping stall costs nothing")
			stalled, now = stalled+d, now+d
		}
	}
	require.InDelta(t, stallBurst+total/stallShare, stalled, float64(2*stall))
}

// These worlds run operations of hundreds of rounds in lockstep.
func TestLargeWorlds(t *testing.T) {
	long.Slow(t)
	worlds := []struct {
		seed  uint64
		ranks int
	}{{220557, 0}, {9087, 50}, {30065, 64}, {32, 64}, {69, 64}}
	if !long.Enabled {
		worlds = worlds[:1]
	}
	var r Runner
	defer r.Close()
	for _, w := range worlds {
		require.Empty(t, r.Run(w.seed, Options{Ranks: w.ranks}).Violations, "seed %d", w.seed)
	}
}
