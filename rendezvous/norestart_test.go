package rendezvous_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/rendezvous"
)

func TestInVain(t *testing.T) {
	vars := map[string]string{"RANK": "1", "WORLD_SIZE": "2", "SERRY_RENDEZVOUS": "mem://" + t.Name(), "TORCHELASTIC_RUN_ID": "job"}
	st, env, err := rendezvous.FromEnv(t.Context(), func(name string) string { return vars[name] })
	require.NoError(t, err)
	defer func() { require.NoError(t, st.Close()) }()
	all, err := rendezvous.Open(t.Context(), "mem://"+t.Name())
	require.NoError(t, err)
	defer func() { require.NoError(t, all.Close()) }()
	said := func(run string, rank int) bool { return rendezvous.WasInVain(t.Context(), all, run, rank) }
	require.False(t, said("job", 1))
	require.NoError(t, rendezvous.InVain(t.Context(), st, env.Rank))
	require.False(t, said("job", 0))
	require.False(t, said("other", 1))
	require.True(t, said("job", 1))
	require.False(t, said("job", 1), "once for each time")
	require.NoError(t, rendezvous.InVain(t.Context(), st, env.Rank))
	require.True(t, said("job", 1))
	require.NoError(t, rendezvous.InVain(t.Context(), st, env.Rank))
	require.NoError(t, rendezvous.NotInVain(t.Context(), st, env.Rank))
	require.False(t, said("job", 1), "taken back")
}
