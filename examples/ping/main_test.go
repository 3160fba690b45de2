package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"
)

// The test's binary is also the program, as a rank.
func TestMain(m *testing.M) {
	if os.Getenv("RANK") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// ranks are three processes that found each other as env says.
type ranks struct {
	t   *testing.T
	env []string
	ps  [3]*harness.Proc
}

func begin(t *testing.T, env ...string) *ranks {
	rs := &ranks{t: t, env: env}
	for r := range rs.ps {
		rs.start(r)
	}
	rs.say("3 of ranks [0 1 2] (epoch 1)", 0, 1, 2)
	return rs
}

func (rs *ranks) start(rank int, more ...string) {
	rs.ps[rank] = harness.Start(rs.t, fmt.Sprintf("rank %d", rank), "ping", nil, func(c *exec.Cmd) {
		c.Env = slices.DeleteFunc(c.Env, func(v string) bool { return strings.HasPrefix(v, "SERRY_") })
		c.Env = append(append(append(c.Env, fmt.Sprintf("RANK=%d", rank), "WORLD_SIZE=3"), rs.env...), more...)
	})
}

func (rs *ranks) kill(rank int) {
	rs.ps[rank].Signal(syscall.SIGKILL)
	_, _ = rs.ps[rank].Wait(20 * time.Second)
}

func (rs *ranks) say(what string, among ...int) {
	rs.t.Helper()
	for _, r := range among {
		p, line := rs.ps[r], regexp.MustCompile(fmt.Sprintf(`^rank %d \(pid \d+\), step \d+: %s$`, r, regexp.QuoteMeta(what)))
		for end := time.Now().Add(40 * time.Second); !slices.ContainsFunc(p.Lines(), line.MatchString); time.Sleep(5 * time.Millisecond) {
			if time.Now().After(end) {
				rs.t.Fatalf("rank %d does not say %q, but %q, %s", r, what, p.Lines(), p.Stderr())
			}
		}
	}
}

// All end when they are asked to.
func (rs *ranks) end() {
	for _, p := range rs.ps {
		p.Signal(syscall.SIGTERM)
	}
	for _, p := range rs.ps {
		_, err := p.Wait(20 * time.Second)
		require.NoError(rs.t, err)
	}
}

// TestRendezvousIsStartedAgain: it has forgotten all, and who comes back finds the members there, started as a replacement or
// as for the first time.
func TestRendezvousIsStartedAgain(t *testing.T) {
	srv, err := rendezvous.Listen(context.Background(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	rs := begin(t, "SERRY_RENDEZVOUS="+srv.URL())
	rs.kill(0)
	rs.say("2 of ranks [1 2] (epoch 2)", 1, 2)
	rs.start(0, "SERRY_REJOIN=1")
	rs.say("3 of ranks [0 1 2] (epoch 3)", 0, 1, 2)

	require.NoError(t, srv.Close())
	rs.kill(1)
	srv, err = rendezvous.Listen(context.Background(), srv.Addr(), nil)
	require.NoError(t, err)
	defer srv.Close()
	rs.start(1) // perhaps before the members have come back: then it begins a world, and they close that
	rs.say("3 of ranks [0 1 2] (epoch 5)", 0, 1, 2)
	rs.kill(2)
	rs.start(2, "SERRY_REJOIN=1")
	rs.say("3 of ranks [0 1 2] (epoch 7)", 0, 1, 2)
	rs.end()
}

// TestNoRendezvous: a rank that waits for it says so.
func TestNoRendezvous(t *testing.T) {
	t.Parallel()
	rs := &ranks{t: t, env: []string{"SERRY_RENDEZVOUS=tcp://127.0.0.1:1"}}
	rs.start(0)
	require.Eventually(t, func() bool {
		return strings.Contains(rs.ps[0].Stderr(), "the rendezvous does not answer yet") && strings.Contains(rs.ps[0].Stderr(), "connection refused")
	}, 20*time.Second, 10*time.Millisecond)
}

// TestRankZeroHasTheStore: with torch's variables alone the ranks serve it themselves, and each of them may die.
func TestRankZeroHasTheStore(t *testing.T) {
	port := harness.FreePort(t)
	rs := begin(t, "MASTER_ADDR=127.0.0.1", "MASTER_PORT="+port)
	for i, rank := range []int{0, 1, 2, 0} {
		rs.kill(rank)
		rs.start(rank, fmt.Sprintf("SERRY_REJOIN=%d", i%2)) // as a replacement or not
		rs.say(fmt.Sprintf("3 of ranks [0 1 2] (epoch %d)", 3+2*i), 0, 1, 2)
	}
	rs.end()
}
