package bench

import (
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestTransfer(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("the benchmark reads /proc")
	}
	cfg := TransferDefaults()
	cfg.Bytes, cfg.Rounds, cfg.Turn, cfg.Rate, cfg.Python, cfg.Mooncake = 1<<20, 1, time.Millisecond, "200mbit", "", "no-such-python"
	if !long.Enabled {
		cfg.Parts = []string{"host", "tcp"}
	} else {
		cfg.Python = "../../../../" + TransferDefaults().Python
	}
	r, err := Transfer(t.Context(), options(t), cfg)
	clean(t, r, err)
	require.Contains(t, r.Notes, "skipped --mooncake no-such-python: it cannot import mooncake.engine (make bench-transfer installs it)")
	require.GreaterOrEqual(t, len(r.Transfers), 8)
	for _, row := range r.Transfers {
		require.Positive(t, row.P50)
	}
	require.Equal(t, "the speed of memcpy", r.Transfers[0].Of)

	cfg.Parts, cfg.Rate = []string{"rope"}, "fast"
	_, err = Transfer(t.Context(), options(t), cfg)
	require.ErrorContains(t, err, "--parts rope")
	require.ErrorContains(t, err, "--rate fast")
}

func TestRecovery(t *testing.T) {
	require.Equal(t, time.Duration(75), recovery([]time.Duration{5, 5, 5, 50, 10, 20, 10, 10, 10}, 20, 11))
	require.Equal(t, time.Duration(35), recovery([]time.Duration{5, 50}, 20, 11))
}
