package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/rendezvous"
)

// The test's binary is also the program, as a rank.
func TestMain(m *testing.M) {
	if os.Getenv("RANK") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func TestKillReplaceAndDrain(t *testing.T) {
	long.Slow(t)
	store := "SERRY_RENDEZVOUS=file://" + filepath.Join(t.TempDir(), "store")
	start := func(rank, restarts int) *harness.Proc {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), store, "SERRY_FR_DIR=off", "WORLD_SIZE=4",
			fmt.Sprint("RANK=", rank), fmt.Sprint("SERRY_REJOIN=", restarts))
		p, err := harness.Spawn(fmt.Sprint("rank ", rank), cmd)
		require.NoError(t, err)
		t.Cleanup(func() {
			p.Signal(syscall.SIGKILL)
			_, _ = p.Wait(time.Minute)
		})
		return p
	}
	serves := func(p *harness.Proc) {
		at, err := p.Find(p.Count(), time.Minute, func(string) bool { return true })
		require.NoError(t, err, p.Stderr())
		require.Regexp(t, `^pid \d+: 1000$`, p.Lines()[at])
	}
	ranks := []*harness.Proc{start(0, 0), start(1, 0), start(2, 0), start(3, 0)}
	serves(ranks[1])
	ranks[0].Signal(syscall.SIGKILL)
	ranks[2].Signal(syscall.SIGKILL)
	serves(ranks[1])
	ranks[0], ranks[2] = start(0, 1), start(2, 1)
	serves(ranks[0])
	serves(ranks[2])
	for _, drained := range [][]*harness.Proc{ranks[:1], ranks[1:]} {
		for _, p := range drained {
			p.Signal(syscall.SIGTERM)
		}
		for _, p := range drained {
			_, err := p.Wait(time.Minute)
			require.NoError(t, err)
		}
	}
}

// lines counts how often a launcher's ranks have printed a text.
type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *lines) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), text)
}

// The job has 2 to 4 hosts of 2 ranks. One host has room for all experts, so only MIN refuses a drain.
func TestHostsComeAndGo(t *testing.T) {
	long.Slow(t)
	server, err := rendezvous.Listen(t.Context(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	defer server.Close()
	var hosts [4]*launch.Launcher
	var out [4]lines
	start := func(node int) {
		hosts[node], err = launch.New(t.Context(), launch.Config{
			Command: os.Args[:1], Env: append(os.Environ(), "SERRY_FR_DIR=off"), Ranks: 2, MinNodes: 2, Nodes: 4, Node: node,
			Rendezvous: server.URL(), RunID: "job", Grace: time.Hour, Stdout: &out[node], Stderr: &out[node],
		})
		require.NoError(t, err)
		l := hosts[node]
		t.Cleanup(func() { _ = l.Close() })
		require.NoError(t, l.StartAll())
	}
	await := func(node int, text string) {
		before := out[node].count(text)
		require.Eventually(t, func() bool { return out[node].count(text) > before }, 2*time.Minute, 10*time.Millisecond, text)
	}
	drained := func(node int) {
		_ = hosts[node].Wait()
		for _, r := range hosts[node].Results() {
			require.True(t, r.Code == 0 && r.Restarts == 0, "%+v", r)
		}
	}
	start(3) // it waits for the first two
	start(0)
	start(1)
	await(3, ": 1000")
	hosts[1].Stop(syscall.SIGTERM)
	drained(1)

	hosts[0].Stop(syscall.SIGTERM)
	await(0, "the MIN of --nnodes")
	start(2)
	drained(0)
	start(1) // a founder returns
	await(1, ": 1000")

	require.NoError(t, hosts[2].Kill(4, syscall.SIGKILL))
	require.NoError(t, hosts[2].Kill(5, syscall.SIGKILL))
	require.NoError(t, hosts[1].Kill(2, syscall.SIGKILL))
	for range 4 { // crashes may take the world below MIN
		await(3, ": 1000")
	}
}
