package mutate

import (
	"context"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// all is set by the build tag long. Without it the mutations are compiled but not run.
var all bool

var broke = regexp.MustCompile(`sim_test\.go:\d+: (schedule \d+: P\d+: .*)`)

// TestWorlds: each mutation of Machine breaks a promise in one of the first 20,000 schedules of serry sim. (That nothing is
// found without one is what cmd/serry/internal/sim tests.)
func TestWorlds(t *testing.T) {
	if !all {
		t.Skip("with the build tag long")
	}
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	bin := filepath.Join(t.TempDir(), "sim.test")
	run(t, root, "go", "test", "-overlay", overlay, "-c", "-o", bin, "./cmd/serry/internal/sim")
	for _, name := range Names(Machine) {
		t.Run(name, func(t *testing.T) {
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

// TestTablesFit checks that every mutation still applies to the production code and compiles.
func TestTablesFit(t *testing.T) {
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	build := []string{"build", "-overlay", overlay}
	for _, m := range All() {
		build = append(build, "./"+path.Dir(m.File))
	}
	run(t, root, "go", build...)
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
