package bench

import (
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestStore(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("the benchmark reads /proc")
	}
	cfg := StoreDefaults()
	cfg.Bytes, cfg.Rounds, cfg.Turn, cfg.Objects, cfg.RestartObjects = 1<<20, 1, time.Millisecond, []int{2000}, 2000
	cfg.Pool, cfg.DiskBytes, cfg.DiskDir, cfg.Python, cfg.Mooncake = 128<<20, 32<<20, t.TempDir(), "", "no-such-python"
	if long.Enabled {
		cfg.Python = "../../../../" + StoreDefaults().Python
	}
	r, err := Store(t.Context(), options(t), cfg)
	clean(t, r, err)
	require.Contains(t, r.Notes, "skipped --mooncake no-such-python: it cannot import mooncake.store (make bench-store installs it)")
	measured := map[string]bool{}
	for _, row := range r.Store {
		measured[row.Part] = measured[row.Part] || row.Value > 0
	}
	for _, part := range storeParts {
		require.True(t, measured[part], part)
	}
	require.Empty(t, ls(t, cfg.DiskDir))

	cfg.Parts, cfg.Objects = []string{"tape"}, []int{0}
	_, err = Store(t.Context(), options(t), cfg)
	require.ErrorContains(t, err, "--parts tape")
	require.ErrorContains(t, err, "--objects 0")
}
