package collectives

import (
	"testing"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"

	"github.com/stretchr/testify/require"
)

func TestStoreTunerFollowsMeasurements(t *testing.T) {
	var s storeTuner
	streamed := func(copies int, cached float64) (n int) { // a copy with non-temporal stores takes 1 unit of time, and an ordinary one takes cached
		for range copies {
			cost := cached
			stream, timed := s.next()
			if stream {
				n, cost = n+1, 1
			}
			if timed {
				s.took(cost)
			}
		}
		return n
	}
	require.Less(t, streamed(1024, 0.7), 20)
	require.Less(t, streamed(trialEvery, 50)+streamed(1024, 0.7), 20, "one trial was interrupted")
	require.Greater(t, streamed(1024, 3), 900)
	require.Less(t, streamed(1024, 1.1), 120)
}

func TestNonTemporalResults(t *testing.T) {
	if race.Enabled || testing.Short() {
		t.Skip("it moves much, and has one goroutine")
	}
	defer func(was func() int) { minNonTemporalBytes = was }(minNonTemporalBytes)
	minNonTemporalBytes = func() int { return 8 << 20 } // make the test independent of this machine's cache size
	w := newSim(t, 1, 2, Shape{SlotBytes: 1 << 20, Depth: 1, Lanes: 1})
	for i, kind := range []Kind{AllGather, AllToAll, Gather} {
		k := &task{kind: kind, dt: dtype.I64, n: minNonTemporalBytes()/2 + 8, size: 2, pieces: i == 1, inPlace: i == 0}
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	}
}
