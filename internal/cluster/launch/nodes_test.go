package launch_test

import (
	"context"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// outside is a rendezvous that outlives the runs of a test.
func outside(t *testing.T) string {
	server, err := rendezvous.Listen(t.Context(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, server.Close()) })
	return server.URL()
}

// node is the configuration of one of two nodes, with a rank that does what args say.
func node(t *testing.T, n int, rdzv, run string, args ...string) (launch.Config, *buffer) {
	cfg, out := config(t, 1, args...)
	cfg.Nodes, cfg.Node, cfg.Rendezvous, cfg.RunID = 2, n, rdzv, run
	return cfg, out
}

// Without a rank that has ended for good on another node no group can be founded, so who comes back may only join. What an
// earlier run has left does not count.
func TestEndedOnAnotherNode(t *testing.T) {
	rdzv := outside(t)
	for range 2 {
		cfg, out := node(t, 1, rdzv, "job", "env=SERRY_REJOIN", "hang")
		cfg.MaxRestarts = 2
		cfg.Invitations = func([]int) []string { return nil }
		one := start(t, cfg)
		out.await(t, "SERRY_REJOIN=\n", 1)
		require.NoError(t, one.Kill(1, syscall.SIGKILL))
		out.await(t, "SERRY_REJOIN=\n", 2)
		cfg, _ = node(t, 0, rdzv, "job", "exit=0")
		require.NoError(t, start(t, cfg).Wait())
		require.NoError(t, one.Kill(1, syscall.SIGKILL))
		out.await(t, "SERRY_REJOIN=2\n", 1)
	}
}

// A failure ends the run on all nodes, and not the next one, which has the same name.
func TestFailFastEndsOneRun(t *testing.T) {
	rdzv := outside(t)
	for range 2 {
		cfg, out := node(t, 0, rdzv, "job", "print=up", "hang")
		cfg.FailFast = true
		zero := start(t, cfg)
		out.await(t, "up", 1)
		time.Sleep(50 * time.Millisecond) // in which it would hear of an earlier one
		require.NotZero(t, zero.Pid(0))
		cfg, _ = node(t, 1, rdzv, "job", "exit=3")
		cfg.FailFast = true
		require.Equal(t, 3, exitError(t, start(t, cfg).Wait()).Code)
		require.Equal(t, 143, exitError(t, zero.Wait()).Code)
	}
}

// The nodes may write the address of the rendezvous in different ways.
func TestRunIsThatOfNodeZero(t *testing.T) {
	port := harness.FreePort(t)
	cfg, _ := node(t, 0, "127.0.0.1:"+port, "", "meet")
	zero := start(t, cfg)
	cfg, _ = node(t, 1, "localhost:"+port, "other", "meet")
	_, err := launch.New(context.Background(), cfg)
	require.ErrorContains(t, err, "this launcher has run id other, but node 0 has 127.0.0.1:"+port)
	cfg.RunID = ""
	one := start(t, cfg)
	require.Equal(t, zero.RunID(), one.RunID())
	require.NoError(t, one.Wait())
	require.NoError(t, zero.Wait())
}

// The ranks of a later node only join, and would take the places of those of a launcher that still runs.
func TestALaterNodeRankIsUsedOnce(t *testing.T) {
	long.Slow(t)
	cfg, out := node(t, 1, outside(t), "job", "env=SERRY_REJOIN", "env=SERRY_SIZE_RANGE", "hang")
	cfg.MinNodes = 1
	start(t, cfg)
	out.await(t, "SERRY_REJOIN=1\n", 1)
	out.await(t, "SERRY_SIZE_RANGE=1:2\n", 1)
	_, err := launch.New(t.Context(), cfg)
	require.ErrorContains(t, err, "has --node-rank 1 already")
}
