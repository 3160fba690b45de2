package mesh

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// rounds calls each once for every 100 ms of the time d, and returns the times at which the connection was replaced.
func rounds(v *liveness, from, d time.Duration, each func(now time.Duration)) (resets []time.Duration) {
	for now := from + 100*time.Millisecond; now <= from+d; now += 100 * time.Millisecond {
		each(now)
		if v.endPeriod(now) {
			resets = append(resets, now.Truncate(time.Second))
		}
	}
	return resets
}

func TestPartialFrameProvesLiveness(t *testing.T) {
	v := &liveness{limit: time.Second}
	require.Empty(t, rounds(v, 0, time.Minute, v.onData))
	require.False(t, v.mute(time.Minute))
	require.Equal(t, Health{}, v.health(time.Minute))
}

func TestHeartbeatsWithoutDataStall(t *testing.T) {
	v := &liveness{limit: time.Second}
	resets := rounds(v, 0, 11*time.Second, func(now time.Duration) {
		require.Equal(t, now > 10400*time.Millisecond, v.stalled(now), now)
		v.onLifeline(now, false)
	})
	require.Equal(t, []time.Duration{time.Second, 3 * time.Second, 6 * time.Second, 10 * time.Second}, resets)
	v.onData(11 * time.Second)
	require.True(t, v.stalled(11*time.Second), "the start of a frame may arrive on each new connection")
	v.onFrame(11 * time.Second)
	require.False(t, v.stalled(11*time.Second))
}

func TestAnOutageIsNoStall(t *testing.T) {
	v := &liveness{limit: time.Second}
	rounds(v, 0, time.Minute, func(time.Duration) {})
	require.True(t, v.mute(time.Minute))
	v.onLifeline(time.Minute, false)
	require.Equal(t, Health{Faint: true, Delayed: true}, v.health(time.Minute))
}

func TestThePeerReportsAStall(t *testing.T) {
	v := &liveness{limit: time.Second}
	v.onLifeline(time.Second, true)
	v.onFrame(time.Second)
	require.True(t, v.stalled(2*time.Second))
	require.False(t, v.starved(), "the two sides would keep each other stalled")
	require.False(t, v.stalled(3*time.Second))
}
