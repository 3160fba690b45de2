package bench

import (
	"encoding/json"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestStore(t *testing.T) {
	long.Slow(t)
	if runtime.GOOS != "linux" {
		t.Skip("the benchmark reads /proc")
	}
	cfg := StoreDefaults()
	cfg.Bytes, cfg.Rounds, cfg.Turn, cfg.Objects, cfg.RestartObjects = 1<<20, 1, time.Millisecond, []int{2000}, 2000
	cfg.Pool, cfg.DiskBytes, cfg.DiskDir, cfg.Python, cfg.Mooncake = 128<<20, 32<<20, t.TempDir(), "", "no-such-python"
	cfg.Trace, cfg.Blocks = chatTrace(t, 4, 3), 1000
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
		skipped := part == "network" && strings.Contains(strings.Join(r.Notes, " "), "skipped the part network")
		require.True(t, measured[part] || skipped, part)
	}
	require.Empty(t, ls(t, cfg.DiskDir))

	cfg.Parts, cfg.Objects = []string{"tape"}, []int{0}
	_, err = Store(t.Context(), options(t), cfg)
	require.ErrorContains(t, err, "--parts tape")
	require.ErrorContains(t, err, "--objects 0")
}

// chatTrace writes a trace in which chats with one system prompt take turns, and grow by 2 blocks in each.
func chatTrace(t *testing.T, chats, turns int) string {
	var lines []byte
	for n := range chats * turns {
		ids := []int{0}
		for block := range 2 * (n/chats + 1) {
			ids = append(ids, (n%chats+1)*1000+block)
		}
		line, err := json.Marshal(map[string]any{
			"timestamp": 100 * n, "input_length": replayTokens * len(ids), "output_length": 1, "hash_ids": ids,
		})
		require.NoError(t, err)
		lines = append(append(lines, line...), '\n')
	}
	path := filepath.Join(t.TempDir(), "trace.jsonl")
	require.NoError(t, os.WriteFile(path, lines, 0o600))
	return path
}

func TestStoreReplay(t *testing.T) {
	long.Slow(t)
	cfg := StoreDefaults()
	cfg.Parts, cfg.Trace, cfg.Python, cfg.Mooncake = []string{"replay"}, chatTrace(t, 48, 12), "", ""
	cfg.Blocks = 6000
	r, err := Store(t.Context(), options(t), cfg)
	clean(t, r, err)
	require.Len(t, r.Store, 6)
	whole, lost, random := r.Store[3].Value, r.Store[4].Value, r.Store[5].Value
	require.InDelta(t, 100*17.0/19, whole, 10, "the ninth turn finds all but its 2 new blocks")
	require.Greater(t, lost, 0.6*whole)
	require.Less(t, random, 0.5*whole)

	cfg.Trace += ".missing"
	_, err = Store(t.Context(), options(t), cfg)
	require.ErrorContains(t, err, "--trace "+cfg.Trace)
}
