package readmit

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
)

func TestBackoff(t *testing.T) {
	b, now := Backoff{Unit: time.Second}, time.Duration(0)
	lose := func(cause fault.Cause, after time.Duration) time.Duration {
		now += after
		b.Lost(2, cause, now)
		_, left := b.Delay(2, now)
		return left
	}
	for _, seconds := range []time.Duration{0, 2, 4, 8, 16, 32, 64, 128, 256, 256} {
		require.Equal(t, seconds*time.Second, lose(fault.CauseLate, 5*time.Minute))
	}
	evictions, left := b.Delay(2, now+250*time.Second)
	require.Equal(t, 10, evictions)
	require.Equal(t, 6*time.Second, left)
	_, left = b.Delay(1, now)
	require.Zero(t, left, "another rank")

	require.Zero(t, lose(fault.CauseLink, 2*time.Hour), "it has worked for long")
	require.Equal(t, 2*time.Second, lose(fault.CauseSilent, time.Minute))
	require.Zero(t, lose(fault.CauseDied, time.Minute), "a crash stalls nobody")
	require.Zero(t, lose(fault.CauseLate, time.Minute))
}
