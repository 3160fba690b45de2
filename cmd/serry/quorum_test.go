package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

// quorumSteps runs barriers, and prints whether the metric of the wait for a quorum is above 0 whenever that changes.
func quorumSteps(ctx context.Context) error {
	cfg, err := pg.FromEnv(ctx)
	if err != nil {
		return err
	}
	cfg.Metrics, cfg.QuorumTimeout, cfg.Options.Timeout = true, 10*time.Minute, 10*time.Minute
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	go func() {
		for waiting := false; ; time.Sleep(20 * time.Millisecond) {
			families, _ := w.Metrics().Gather()
			for _, f := range families {
				if f.GetName() == "serry_quorum_wait_seconds" && (f.Metric[0].GetGauge().GetValue() > 0) != waiting {
					waiting = !waiting
					fmt.Println("waiting", waiting)
				}
			}
		}
	}()
	fmt.Println("invite", w.Invite())
	for ; err == nil; time.Sleep(10 * time.Millisecond) {
		_, err = w.Barrier(ctx)
	}
	return err
}

// TestStatusShowsAWaitForAQuorum separates three hosts, asks on one of them, and reconnects them.
func TestStatusShowsAWaitForAQuorum(t *testing.T) {
	t.Parallel()
	network, err := harness.NewNetwork(3)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(network.Close)
	hosts, dir := network.Hosts, t.TempDir()
	var ranks []*harness.Proc
	for r, h := range hosts {
		cmd := exec.Command(self(t), "--as", "rank", "quorum")
		cmd.Env = append(os.Environ(), fmt.Sprint("RANK=", r), "WORLD_SIZE=3", "SERRY_RENDEZVOUS=file://"+dir, "SERRY_SOCKET_IFNAME="+h.IP)
		p, err := harness.Spawn(fmt.Sprint("rank ", r), cmd, h.In())
		require.NoError(t, err)
		t.Cleanup(func() { p.Signal(syscall.SIGKILL); <-p.Done() })
		ranks = append(ranks, p)
	}
	var invite string // of the last rank
	for _, p := range ranks {
		invite, err = p.Line("invite ", time.Minute)
		require.NoError(t, err)
	}
	ask := func(args ...string) (string, int) {
		p, err := harness.Spawn("status", exec.Command(self(t), append([]string{"--as", "serry", "status", invite}, args...)...), hosts[2].In())
		require.NoError(t, err)
		code, _ := p.Wait(time.Minute)
		return strings.Join(p.Lines(), "\n"), code
	}
	cut := func(down bool) {
		require.NoError(t, network.SwitchOff(down))
		for _, p := range ranks {
			_, err := p.Line(fmt.Sprint("waiting ", down), time.Minute)
			require.NoError(t, err)
		}
	}

	cut(true)
	var ws []*status.World
	await(t, "rank 2 misses both others", func() bool {
		text, code := ask("--json", "--timeout", "500ms")
		return code == exitStuck && json.Unmarshal([]byte(text), &ws) == nil && len(ws[0].NoQuorum) > 0 && slices.Equal(ws[0].Ranks[2].Quorum.Unreachable, []int{0, 1})
	})
	require.Equal(t, []int{2}, ws[0].NoQuorum)
	require.Empty(t, ws[0].Culprits)
	require.Equal(t, 600.0, ws[0].Ranks[2].Quorum.Limit)
	var text strings.Builder
	require.NoError(t, ws[0].Print(&text))
	require.Contains(t, text.String(), "\nwaiting for a quorum: rank 2 cannot reach ranks 0-1 (")
	require.NotRegexp(t, "late|stuck", text.String())

	cut(false)
	await(t, "all ranks go on", func() bool {
		text, code := ask()
		return code == 0 && strings.Contains(text, "active ranks 0-2 of 3")
	})
}
