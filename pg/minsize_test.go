package pg

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMinSize(t *testing.T) {
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		cfg.MinSize, cfg.HeartbeatLimit = 2, time.Minute
		ws, ctx := worlds(t, 3, cfg), within(t, time.Minute)
		require.NoError(t, ws[0].Leave(ctx))
		all(t, ws[1:], func(w *World) error { return sumIn(worldsGroup, 1, 2)(ctx, w) })

		inFlight, err := ws[2].Start(barrier())
		require.NoError(t, err)
		require.NoError(t, ws[1].Leave(ctx))
		_, err = inFlight.Wait(ctx)
		require.ErrorIs(t, err, ErrNoQuorum)
		require.ErrorContains(t, err, "1 of 3 ranks are left")
		require.NoError(t, ws[2].Leave(ctx), "some rank must be the last to leave")
	})
}

func TestMinSizeIsChecked(t *testing.T) {
	t.Setenv("SERRY_MIN_SIZE", "3")
	cfg, err := Settings(0)
	require.NoError(t, err)
	cfg.Size = 2
	require.ErrorContains(t, cfg.check(), "Config.MinSize (SERRY_MIN_SIZE) is 3")
	cfg.MinSize = -1
	require.ErrorContains(t, cfg.check(), "negative")
}
