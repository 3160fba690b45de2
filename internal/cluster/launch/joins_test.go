package launch_test

import (
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// Only a join that failed with its world is free, and only a few times in a row.
func TestFreeRestarts(t *testing.T) {
	for reports, restarts := range map[string]int{
		"report=joining report=world-ended": 3 + 1 + 3,
		"report=joining report=failed":      1,
		"report=joined report=world-ended":  1,
		"print=nothing":                     1,
	} {
		cfg, _ := config(t, 1, append(strings.Fields(reports), "exit=1")...)
		cfg.MaxRestarts = 1
		l := start(t, cfg)
		require.Equal(t, 1, exitError(t, l.Wait()).Code)
		require.Equal(t, restarts, l.Results()[0].Restarts, reports)
	}
}

// A join that outlives its rendezvous is ended and repeated for free. A member is left alone.
func TestRendezvousIsReplaced(t *testing.T) {
	long.Slow(t)
	addr := "127.0.0.1:" + harness.FreePort(t)
	server, err := rendezvous.Listen(t.Context(), addr, nil)
	require.NoError(t, err)
	cfg, out := config(t, 2, "report=joining", "report=joined@1", "print=up", "hang")
	cfg.Rendezvous, cfg.RunID, cfg.MaxRestarts = server.URL(), "job", 1
	restarts := make(chan launch.Event, 10)
	cfg.OnEvent = func(e launch.Event) {
		if e.Kind == launch.Restarting {
			restarts <- e
		}
	}
	l := start(t, cfg)
	out.await(t, "up", 2)
	member := l.Pid(1)

	require.NoError(t, server.Close())
	server, err = rendezvous.Listen(t.Context(), addr, nil)
	require.NoError(t, err)
	defer server.Close()
	out.await(t, "[0] up", 2)
	e := <-restarts
	require.Equal(t, "the rendezvous was lost before it could join", e.Reason)
	require.Zero(t, e.Used)
	require.Equal(t, member, l.Pid(1))
	require.NoError(t, l.Store().Set(t.Context(), "key", nil), "the launcher has connected again")
}

// A rank that ended for good keeps the others from starting a world only until its node's launcher is started again.
func TestEndedNodeComesBack(t *testing.T) {
	rdzv := outside(t)
	cfg, out := node(t, 1, rdzv, "job", "env=SERRY_REJOIN", "hang")
	cfg.MaxRestarts, cfg.Invitations = 1, func([]int) []string { return nil }
	one := start(t, cfg)
	out.await(t, "SERRY_REJOIN=\n", 1)
	cfg, _ = node(t, 0, rdzv, "job", "exit=1")
	require.Error(t, start(t, cfg).Wait())
	cfg, _ = node(t, 0, rdzv, "job", "hang")
	start(t, cfg)
	require.NoError(t, one.Kill(1, syscall.SIGKILL))
	out.await(t, "SERRY_REJOIN=\n", 2)
}

// Node 0 comes back, with a new rendezvous and another command. Nodes may differ from each other.
func TestAnotherCommand(t *testing.T) {
	long.Slow(t)
	rdzv := "127.0.0.1:" + harness.FreePort(t)
	cfg, _ := node(t, 0, rdzv, "", "hang", "token=first-secret")
	zero, err := launch.New(t.Context(), cfg)
	require.NoError(t, err)
	cfg, old := node(t, 1, rdzv, "", "hang")
	start(t, cfg)
	require.NoError(t, zero.Close())

	cfg, replacement := node(t, 0, rdzv, "", "hang", "token=second-secret")
	start(t, cfg)
	old.await(t, "node 0 came back with another command", 1)
	replacement.await(t, "this node's command differs", 1)
	for _, out := range []*buffer{old, replacement} {
		require.Equal(t, 1, strings.Count(out.String(), "--run-id"), out)
		require.NotContains(t, out.String(), "secret")
	}
}

// Rank 1 is killed. Rank 0 finishes while its replacement waits, and rank 2 works on.
func TestLateReplacement(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, rejoins := range []bool{true, false} {
		cfg, out := config(t, 3, "report=joined", "catch=@0", "exit=0@0", "print=up", "hang")
		cfg.MaxRestarts = 1
		if !rejoins { // as when the members are on other hosts
			cfg.Invitations = func([]int) []string { return nil }
		}
		asked := make(chan []int, 1000)
		cfg.Founding = func(pids []int, _ int) bool {
			asked <- pids
			return !rejoins
		}
		reasons := make(chan string, 1)
		cfg.OnEvent = func(e launch.Event) {
			if e.Kind == launch.GaveUp {
				reasons <- e.Reason
			}
		}
		l := start(t, cfg)
		out.await(t, "ready", 1)
		out.await(t, "[1] up", 1)
		require.NoError(t, l.Kill(1, syscall.SIGKILL))
		out.await(t, "[1] up", 2)
		require.NoError(t, l.Kill(0, syscall.SIGTERM))
		if rejoins {
			require.Equal(t, []int{l.Pid(2)}, <-asked)
			continue
		}
		require.Contains(t, <-reasons, "before a replacement could join")
		require.Equal(t, syscall.SIGKILL, exitError(t, l.Wait()).Signal)
	}
}
