package launch_test

import (
	"fmt"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

// together starts a node of a job whose ranks restart together. Its rank prints the count of restarts, and then does what args say.
func together(t *testing.T, n int, rdzv string, restarts int, args ...string) (*launch.Launcher, *buffer) {
	cfg, out := node(t, n, rdzv, "job", append([]string{"env=TORCHELASTIC_RESTART_COUNT,SERRY_REJOIN,SERRY_LAUNCHED"}, args...)...)
	cfg.RestartAll, cfg.MaxRestarts = true, restarts
	return start(t, cfg), out
}

func awaitRound(t *testing.T, restarts int, outs ...*buffer) {
	t.Helper()
	for _, out := range outs {
		out.await(t, fmt.Sprintf("COUNT=%d\n", restarts), 1)
	}
}

func TestRestartAll(t *testing.T) {
	rdzv := "127.0.0.1:" + harness.FreePort(t)
	zero, out0 := together(t, 0, rdzv, 2, "hang")
	one, out1 := together(t, 1, rdzv, 2, "hang")
	awaitRound(t, 0, out0, out1)
	require.NoError(t, zero.Store().Set(t.Context(), "gloo/address", []byte("old")))
	require.NoError(t, one.Kill(1, syscall.SIGKILL))
	awaitRound(t, 1, out0, out1)
	got, err := zero.Store().CompareAndSet(t.Context(), "gloo/address", nil, []byte("new"))
	require.NoError(t, err)
	require.Equal(t, "new", string(got), "the keys of the round before are gone")
	require.NoError(t, zero.Kill(0, syscall.SIGKILL))
	awaitRound(t, 2, out0, out1)

	require.NoError(t, one.Kill(1, syscall.SIGKILL))
	require.Equal(t, launch.ExitError{Rank: 1, Code: 137, Signal: syscall.SIGKILL}, *exitError(t, one.Wait()))
	require.Equal(t, 143, exitError(t, zero.Wait()).Code)
	require.NotRegexp(t, `SERRY_\w+=.`, out0.String()+out1.String(), "each round starts a world of its own")
}

// The launcher of either node is replaced. Node 0 takes the rendezvous with it.
func TestRestartAllAfterNodeIsReplaced(t *testing.T) {
	long.Slow(t)
	for lost := range 2 {
		rdzv := "127.0.0.1:" + harness.FreePort(t)
		var outs [2]*buffer
		var launchers [2]*launch.Launcher
		for n := range 2 {
			launchers[n], outs[n] = together(t, n, rdzv, 1, "hang")
		}
		awaitRound(t, 0, outs[:]...)
		require.NoError(t, launchers[lost].Close())
		_, outs[lost] = together(t, lost, rdzv, 1, "hang")
		awaitRound(t, 1, outs[:]...)
	}
}

// No restart follows once a node has finished. The next run on the same rendezvous starts afresh.
func TestRestartAllAfterNodeHasFinished(t *testing.T) {
	rdzv := outside(t)
	for range 2 {
		zero, out0 := together(t, 0, rdzv, 5, "hang")
		one, _ := together(t, 1, rdzv, 5, "exit=0")
		require.NoError(t, one.Wait())
		awaitRound(t, 0, out0)
		require.NoError(t, zero.Kill(0, syscall.SIGKILL))
		require.Equal(t, 137, exitError(t, zero.Wait()).Code)
		require.Zero(t, zero.Results()[0].Restarts)
	}
}

func TestRestartAllKillsAfterGrace(t *testing.T) {
	cfg, out := config(t, 2, "ignore", "print=up", "hang")
	cfg.RestartAll, cfg.MaxRestarts, cfg.Grace = true, launch.Unlimited, 1
	l := start(t, cfg)
	out.await(t, "up", 2)
	require.NoError(t, l.Kill(0, syscall.SIGKILL))
	out.await(t, "up", 4)
	l.Stop(syscall.SIGINT)
	require.Equal(t, 130, exitError(t, l.Wait()).Code)
}

func TestStopWhileWaitingForNodes(t *testing.T) {
	l, _ := together(t, 0, outside(t), 1, "hang")
	l.Stop(syscall.SIGTERM)
	require.Equal(t, 143, exitError(t, l.Wait()).Code)
	require.False(t, l.Results()[0].Ended, "its rank never started")
}
