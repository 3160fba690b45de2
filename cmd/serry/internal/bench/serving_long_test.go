//go:build linux

package bench

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// TestServing runs the benchmark against the real server, on the embedded model.
func TestServing(t *testing.T) {
	long.Only(t)
	cfg := ServingDefaults()
	cfg.Model, cfg.Server = "../../../../examples/moe/weights/model.safetensors", filepath.Join(t.TempDir(), "serve")
	cfg.Repeat, cfg.PrefillWords, cfg.Kills, cfg.Repair = 1, 30, 4, true
	out, err := exec.Command("go", "build", "-o", cfg.Server, "../../../../examples/moe/cmd/serve").CombinedOutput()
	require.NoError(t, err, "%s", out)

	res, err := Serving(t.Context(), Options{}, cfg)
	require.NoError(t, err)
	require.Empty(t, res.Violations)
	report := res.rows.(*servingReport)
	require.Len(t, report.Throughput, 3)
	require.Equal(t, len(servingPrompt(36, 30)), report.Throughput[2].Serry.PromptTokens, "a token is a byte, and 35 prompts go before")
	require.Positive(t, report.Repair.Repair)
	require.GreaterOrEqual(t, report.Repair.Tokens, killStreams*killTokens)
	require.Len(t, report.Failover.Kills, 4)
	for rank, k := range report.Failover.Kills {
		require.Equal(t, rank, k.Rank)
		require.Equal(t, killStreams*killTokens, k.Tokens)
	}
}
