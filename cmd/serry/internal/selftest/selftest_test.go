//go:build linux

package selftest

import (
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/harness"
)

func TestMain(m *testing.M) {
	small.hidden, large.tokens, large.hidden = 64, 12, 64
	if gputest.Real() {
		os.Setenv(knob.EPShareGPU.Name(), "on")
	}
	peer := func(args []string, _ io.Writer) error { return Peer(context.Background(), args[0]) }
	harness.Main(m, map[string]harness.Program{"peer": peer, "rank": rankMain})
}

func run(t *testing.T, env ...string) (passed []string, err error) {
	err = Run(t.Context(), time.Second, func(folder string) *exec.Cmd {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(append(os.Environ(), env...), "SERRY_HARNESS_PROGRAM=peer", "SERRY_HARNESS_ARGS="+folder)
		return cmd
	}, func(name, _ string) { passed = append(passed, name) })
	return passed, err
}

func TestRun(t *testing.T) {
	gputest.Use(t)
	passed, err := run(t)
	require.NoError(t, err)
	require.Equal(t, []string{"seal and reuse", "eviction", "step", "kill"}, passed)
}

func TestRunNeedsPeerAtomics(t *testing.T) {
	gputest.Simulated(t)
	_, err := run(t, "SERRY_TEST_CUDA_ATOMICS=0")
	require.ErrorIs(t, err, errors.ErrUnsupported)
	require.ErrorContains(t, err, "no peer atomics")
}
