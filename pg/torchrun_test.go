package pg

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// A process that is restarted alone inside a torchrun worker must not mistake the running world for one of an earlier round.
func TestRunningWorldBelongsToCurrentRound(t *testing.T) {
	ws, store := worldsOf(t, Config{Name: t.Name()}, Config{Name: t.Name()})
	t.Setenv("TORCHELASTIC_RESTART_COUNT", "0")
	found := func() [16]byte {
		finder := bootstrap.NewFinder(bootstrap.Config{Rank: 1, Size: 2, Capacity: 2, Name: t.Name(), Store: store, Log: ws[0].proc.log})
		target, err := finder.Find(within(t, time.Minute), nil)
		require.NoError(t, err)
		return target.World
	}
	require.NoError(t, ws[1].Close())
	require.Equal(t, ws[0].proc.identity.World, found())
	require.NoError(t, ws[0].Close())
	require.NotEqual(t, ws[0].proc.identity.World, found())
}
