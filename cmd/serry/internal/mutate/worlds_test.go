package mutate

import (
	"context"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"
)

// Unless all is set, the mutations are applied, but neither compiled nor run.
const all = long.Enabled && !race.Enabled

var broke = regexp.MustCompile(`_test\.go:\d+: (schedule \d+: .*)`)

// TestWorlds: each mutation of Machine breaks a promise in one of the first 20,000 schedules of serry sim. (That nothing is
// found without one is what cmd/serry/internal/sim tests.)
func TestWorlds(t *testing.T) {
	simulatorFinds(t, Machine, "cmd/serry/internal/sim", "-sim.find", "20000")
}

func TestSlips(t *testing.T) { simulatorFinds(t, Slips, "cmd/serry/internal/sim", "-sim.find", "5000") }

// TestPaxos is TestWorlds for the simulator in the tests of package fault.
func TestPaxos(t *testing.T) { simulatorFinds(t, Paxos, "fault", "-fault.find", "10000") }

// simulatorFinds requires that TestFind of a package, run with these flags, fails under each mutation.
func simulatorFinds(t *testing.T, mutations []Mutation, pkg string, flags ...string) {
	if !all {
		t.Skip("with the build tag long")
	}
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	bin := filepath.Join(t.TempDir(), "sim.test")
	run(t, root, "go", "test", "-vet=off", "-overlay", overlay, "-c", "-o", bin, "./"+pkg)
	for _, name := range Names(mutations) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute)
			defer cancel()
			cmd := exec.CommandContext(ctx, bin, append([]string{"-test.run", "^TestFind$", "-test.timeout", "0", "-broken", name}, flags...)...)
			cmd.Dir = filepath.Join(root, pkg)
			out, err := cmd.CombinedOutput()
			found := broke.FindStringSubmatch(string(out))
			require.Error(t, err, "not found: %s", out)
			require.NotNil(t, found, "%s", out)
			t.Log(found[1])
		})
	}
}

// TestTablesFit checks that every mutation still applies to the production code, and with the tag long that it compiles.
func TestTablesFit(t *testing.T) {
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	if !all {
		return
	}
	build := []string{"build", "-overlay", overlay}
	for _, m := range All() {
		build = append(build, "./"+path.Dir(m.File))
	}
	run(t, root, "go", build...)
}

// TestPromises: for each promise there is a mutation that breaks it.
func TestPromises(t *testing.T) {
	var broken []string
	for _, m := range slices.Concat(Machine, Slips) {
		broken = append(broken, m.Property)
	}
	for _, p := range []string{"P1", "P2", "P3", "P4", "P5", "P6", "P7", "P8", "P9", "P10", "P11", "P12", "P13", "P14", "P15"} {
		require.Contains(t, broken, p)
	}
}
