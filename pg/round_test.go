package pg

import (
	"testing"
	"time"

	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// A process that is restarted alone inside a torchrun worker must not take the running world for that of an earlier round.
func TestARunningWorldIsOfThisRound(t *testing.T) {
	ws, store := worldsOf(t, Config{Name: t.Name()}, Config{Name: t.Name()})
	t.Setenv("TORCHELASTIC_RESTART_COUNT", "0")
	ctx, st := within(t, time.Minute), rendezvous.Prefix(store, "serry/"+t.Name())
	id, restarted := ws[0].identity, ws[1].cfg
	state, err := peek(ctx, id.in(st), foundedKey)
	require.NoError(t, err)
	require.NoError(t, ws[1].Close())
	require.False(t, fromEarlierRound(ctx, st, &restarted, &id, state))
	require.NoError(t, ws[0].Close())
	require.True(t, fromEarlierRound(ctx, st, &restarted, &id, state))
}
