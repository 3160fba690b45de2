package mutate

import (
	"context"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// soon are the mutations of Machine that the ordinary run tries: one for each promise, P1 to P10.
var soon = []string{
	"losses take effect where each stands", "a retained result is forgotten", "a growth outside of a Boundary", "who is excluded is not told",
	"a deadline never ends", "blame the neighbour", "commit without a quorum", "incarnations are numbered again",
	"a newcomer takes the first slot that is free", "rank 0 is special",
}

// all: every mutation; with the build tag long.
var all bool

var broke = regexp.MustCompile(`sim_test\.go:\d+: (schedule \d+: P\d+: .*)`)

// TestWorlds: each mutation of Machine breaks a promise in one of the first 20,000 schedules of serry sim. (That nothing is
// found without one is what cmd/serry/internal/sim tests.)
func TestWorlds(t *testing.T) {
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	bin := filepath.Join(t.TempDir(), "sim.test")
	run(t, root, "go", "test", "-overlay", overlay, "-c", "-o", bin, "./cmd/serry/internal/sim")
	names := Names(Machine)
	for _, m := range soon {
		require.Contains(t, names, m)
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			if !all && !slices.Contains(soon, name) {
				t.Skip("with the build tag long")
			}
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute)
			defer cancel()
			cmd := exec.CommandContext(ctx, bin, "-test.run", "^TestFind$", "-test.timeout", "0", "-sim.find", "20000", "-broken", name)
			cmd.Dir = filepath.Join(root, "cmd", "serry", "internal", "sim")
			out, err := cmd.CombinedOutput()
			found := broke.FindStringSubmatch(string(out))
			require.Error(t, err, "not found: %s", out)
			require.NotNil(t, found, "%s", out)
			t.Log(found[1])
		})
	}
}

// TestPromises: for each promise there is a mutation that breaks it.
func TestPromises(t *testing.T) {
	var broken []string
	for _, m := range Machine {
		broken = append(broken, m.Property)
	}
	for _, p := range []string{"P1", "P2", "P3", "P4", "P5", "P6", "P7", "P8", "P9", "P10"} {
		require.Contains(t, broken, p)
	}
}
