package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// worldRank joins and reduces in a loop, until it does what is asked for: "hang" in its own code, "ring" with two groups in
// two orders. After a slash is the deadline of its operations.
func worldRank(what string) int {
	what, deadline, _ := strings.Cut(what, "/")
	ctx := context.Background()
	cfg, err := pg.FromEnv(ctx)
	if err == nil {
		cfg.Options.Timeout, _ = time.ParseDuration(deadline)
		err = worldSteps(ctx, cfg, what)
	}
	fmt.Println("ends:", err)
	return 1
}

func worldSteps(ctx context.Context, cfg pg.Config, what string) error {
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	fmt.Println("invite", w.Invite())
	one, sum := []int64{1}, []int64{0}
	for step := 0; ; step++ {
		if _, err := w.AllReduce(ctx, pg.I64(sum), pg.I64(one), pg.Sum); err != nil {
			return err
		}
		if step == 20 {
			fmt.Println("pid", os.Getpid())
		}
		switch {
		case step < 50:
		case what == "hang":
			select {}
		case what == "ring":
			gs := make([]*pg.Group, 2)
			for i := range gs {
				if gs[i], err = w.Sub(ctx, []int{0, 1}, pg.Options{Timeout: cfg.Options.Timeout}); err != nil {
					return err
				}
			}
			if w.Rank() < 2 {
				_, err = gs[w.Rank()].Barrier(ctx)
				return err
			}
		}
		time.Sleep(time.Millisecond)
	}
}

// asked is what serry status says, as text and as JSON.
func asked(t *testing.T, code int, args ...string) (string, *status.World) {
	t.Helper()
	var text, js, errs bytes.Buffer
	require.Equal(t, code, run(append([]string{"status"}, args...), &text, &errs), "%s%s", &text, &errs)
	require.Equal(t, code, run(append([]string{"status", "--json"}, args...), &js, &errs), "%s%s", &js, &errs)
	var ws []*status.World
	require.NoError(t, json.Unmarshal(js.Bytes(), &ws))
	require.Len(t, ws, 1)
	return text.String(), ws[0]
}

// stuckWorld starts three ranks, and returns the pids by rank once all are in their loop.
func stuckWorld(t *testing.T, do ...string) (cmd *exec.Cmd, out *output, pid [3]int) {
	t.Helper()
	cmd, out = process(t, args("run -n 3", ranks(t, do...)))
	t.Cleanup(func() {
		for _, p := range pid {
			if p > 0 {
				_ = syscall.Kill(p, syscall.SIGKILL)
			}
		}
		_ = cmd.Wait()
	})
	out.await(t, "pid ", 3)
	for line := range strings.Lines(out.String()) {
		if who, p, ok := strings.Cut(strings.TrimSpace(line), "] pid "); ok {
			r, err := strconv.Atoi(who[1:])
			require.NoError(t, err)
			pid[r], err = strconv.Atoi(p)
			require.NoError(t, err)
		}
	}
	return cmd, out, pid
}

func await(t *testing.T, what string, is func() bool) {
	t.Helper()
	require.Eventually(t, is, 30*time.Second, 20*time.Millisecond, what)
}

// waiting waits until ranks are known to wait for a rank.
func waiting(t *testing.T, pid, who int, ranks ...int) {
	t.Helper()
	await(t, fmt.Sprintf("ranks %v wait for rank %d", ranks, who), func() bool {
		var js bytes.Buffer
		run([]string{"status", "--json", strconv.Itoa(pid)}, &js, &js)
		var ws []*status.World
		if json.Unmarshal(js.Bytes(), &ws) != nil {
			return false
		}
		n := 0
		for _, r := range ws[0].Ranks {
			for _, g := range r.Groups {
				for _, w := range g.Waits {
					if len(w.For) == 1 && w.For[0] == who && w.Seconds > 0.1 {
						n++
					}
				}
			}
		}
		return n == len(ranks)
	})
}

// TestStatusStopped: a living world has nobody stuck; one who is stopped is the culprit, by name and pid; and the error that
// the deadline brings has the same sentence.
func TestStatusStopped(t *testing.T) {
	long.Slow(t)
	_, out, pid := stuckWorld(t, "world=go/4s")
	text, w := asked(t, 0, strconv.Itoa(pid[1]))
	require.Contains(t, text, "no rank is stuck")
	require.Contains(t, text, "links: shm among ranks 0-2\n")
	require.Equal(t, map[string][]int{"shm": {0, 2}}, w.Ranks[1].Links)
	require.Len(t, w.Ranks, 3)
	for r, x := range w.Ranks {
		require.Equal(t, pid[r], x.PID)
		require.Equal(t, status.Running, x.State)
		g := x.Groups[0]
		require.Equal(t, "all_reduce", g.Operation)
		require.EqualValues(t, 8, g.Bytes)
		require.Greater(t, g.Completed, uint64(20))
		require.LessOrEqual(t, g.Entered-g.Completed, uint64(1))
		require.Equal(t, []int{0, 1, 2}, g.Active)
	}

	require.NoError(t, syscall.Kill(pid[2], syscall.SIGSTOP))
	waiting(t, pid[0], 2, 0, 1)
	text, w = asked(t, exitStuck, strconv.Itoa(pid[2])) // the stopped one can be asked itself
	require.Equal(t, []int{2}, w.Culprits)
	require.Contains(t, text, fmt.Sprintf("kill -CONT %d", pid[2]))
	require.Contains(t, w.Sentence, "rank 2 is late: others wait for it in op ")

	// Once the deadline is over the others go on without it. It learns why when it is continued.
	await(t, "the others go on", func() bool {
		var js bytes.Buffer
		run([]string{"status", "--json", strconv.Itoa(pid[0])}, &js, &js)
		return strings.Contains(js.String(), `"epoch": 2`)
	})
	text, now := asked(t, exitStuck, strconv.Itoa(pid[0]))
	require.Contains(t, text, "epoch 2, active ranks 0-1 of 3 ("+w.Sentence)
	require.Contains(t, text, "rank 2 is lost: the other ranks continue without it")
	require.Equal(t, []int{2}, now.Culprits)
	require.NoError(t, syscall.Kill(pid[2], syscall.SIGCONT))
	out.await(t, "[2] ends: serry: evicted", 1)
	require.Contains(t, out.String(), w.Sentence)
}

// TestStatusLost: who has died and was not replaced has a line, and the others are not well without it.
func TestStatusLost(t *testing.T) {
	_, _, pid := stuckWorld(t, "world=go/60s")
	require.NoError(t, syscall.Kill(pid[1], syscall.SIGKILL))
	await(t, "the others go on", func() bool {
		var js bytes.Buffer
		run([]string{"status", "--json", strconv.Itoa(pid[0])}, &js, &js)
		return strings.Contains(js.String(), `"epoch": 2`)
	})
	text, w := asked(t, exitStuck, strconv.Itoa(pid[0]))
	require.Contains(t, text, "it died; not replaced since epoch 2\n")
	require.Contains(t, text, "rank 1 is lost: the other ranks continue without it\nrestart rank 1; ")
	require.Equal(t, []int{1}, w.Culprits)
	require.Len(t, w.Ranks, 3)
	require.True(t, w.Ranks[1].Lost)
}

// TestStatusHangs: a rank that does not call waits for nothing, and its process lives.
func TestStatusHangs(t *testing.T) {
	_, _, pid := stuckWorld(t, "world=hang/60s@0", "world=go/60s")
	waiting(t, pid[0], 0, 1, 2)
	text, w := asked(t, exitStuck, "--after", "10ms", strconv.Itoa(pid[1]))
	require.Equal(t, []int{0}, w.Culprits)
	require.Contains(t, text, "rank 0 is late: it has not arrived at op 52 of group 1, and is not blocked in serry\n")
	require.Contains(t, text, fmt.Sprintf("pid %d", pid[0]))
	require.EqualValues(t, 51, w.Ranks[0].Groups[0].Entered)
	require.EqualValues(t, 52, w.Ranks[1].Groups[0].Entered)
}

// TestStatusDeadlock: two groups in two orders.
func TestStatusDeadlock(t *testing.T) {
	_, _, pid := stuckWorld(t, "world=ring/60s")
	waiting(t, pid[0], 1, 0)
	waiting(t, pid[0], 0, 1)
	text, w := asked(t, exitStuck, "--after", "10ms", strconv.Itoa(pid[0]))
	require.Equal(t, []int{0, 1}, w.Culprits)
	require.Contains(t, text, "deadlock: rank 0 waits in op 1 of group ")
}

// TestStatusRemains: when all others are stopped nobody can agree on a death. The memory of the dead is in theirs.
func TestStatusRemains(t *testing.T) {
	_, _, pid := stuckWorld(t, "world=go/60s")
	for _, p := range pid {
		require.NoError(t, syscall.Kill(p, syscall.SIGSTOP))
	}
	for _, p := range pid { // a thread that runs stops a little later
		await(t, "it is stopped", func() bool { return stopped(t, p) })
	}
	require.NoError(t, syscall.Kill(pid[1], syscall.SIGKILL))
	await(t, "it is dead", func() bool { return syscall.Kill(pid[1], 0) != nil })
	text, w := asked(t, exitStuck, strconv.Itoa(pid[0]))
	require.Contains(t, text, "rank 1: dead, but no rank is waiting for it yet; ranks 0,2: stopped, ")
	require.ElementsMatch(t, []int{0, 1, 2}, w.Culprits)
	require.Equal(t, pid[1], w.Ranks[1].PID)
	require.Equal(t, status.Dead, w.Ranks[1].State)
	require.Equal(t, "all_reduce", w.Ranks[1].Groups[0].Operation)
	require.Greater(t, w.Ranks[1].Groups[0].Completed, uint64(20))
}

// stopped says that all threads of a process have stopped.
func stopped(t *testing.T, pid int) bool {
	files, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	require.NoError(t, err)
	return !slices.ContainsFunc(files, func(file string) bool {
		b, err := os.ReadFile(file)
		return err == nil && !bytes.Contains(b, []byte(") T "))
	})
}

// TestStatusErrors: a process that is in no world is told from one that is not there.
func TestStatusErrors(t *testing.T) {
	var out bytes.Buffer
	require.Equal(t, 1, run([]string{"status", strconv.Itoa(os.Getpid())}, &out, &out))
	require.Contains(t, out.String(), "is not a serry rank or launcher, or has not joined yet: give the pid of a rank")
	out.Reset()
	require.Equal(t, 1, run([]string{"status", "serry-0:40123"}, &out, &out))
	require.Contains(t, out.String(), "knows a rank at serry-0:40123")
	out.Reset()
	require.Equal(t, exitUsage, run([]string{"status", "node:"}, &out, &out))
}

// TestStatusOfHosts asks by an invitation: nothing is read through /proc, each host answers for its own.
func TestStatusOfHosts(t *testing.T) {
	hosts := harness.Hosts(t, 2)
	dir := t.TempDir()
	var ps []*harness.Proc
	for r := range 4 {
		cmd := exec.Command(self(t), "--as", "rank", "world=go/60s")
		cmd.Env = append(os.Environ(), fmt.Sprint("RANK=", r), "WORLD_SIZE=4", "SERRY_RENDEZVOUS=file://"+dir, "SERRY_SOCKET_IFNAME="+hosts[r/2].IP)
		p, err := harness.Spawn(fmt.Sprint("rank ", r), cmd, hosts[r/2].In())
		require.NoError(t, err)
		t.Cleanup(func() { p.Signal(syscall.SIGKILL); <-p.Done() })
		ps = append(ps, p)
	}
	invite, err := ps[0].Line("invite ", 20*time.Second)
	require.NoError(t, err)
	for _, p := range ps {
		_, err := p.Line("pid ", 20*time.Second)
		require.NoError(t, err)
	}
	status := func(args ...string) (string, int) {
		p, err := harness.Spawn("status", exec.Command(self(t), append([]string{"--as", "serry", "status"}, args...)...), hosts[0].In())
		require.NoError(t, err)
		code, err := p.Wait(20 * time.Second)
		if code == 0 {
			require.NoError(t, err)
		}
		return strings.Join(p.Lines(), "\n"), code
	}
	text, code := status(invite, "--timeout", "15s")
	require.Zero(t, code, text)
	require.Contains(t, text, "active ranks 0-3 of 4")
	require.Equal(t, 4, strings.Count(text, " running "), text)
	require.Equal(t, 2, strings.Count(text, hosts[1].IP+":"), text)
	require.Contains(t, text, "links: shm among ranks 2-3\nlinks: tcp from 0-1 to 2-3\n")

	// One of the other host is stopped: its neighbour speaks for it.
	ps[2].Signal(syscall.SIGSTOP)
	await(t, "ranks wait for rank 2", func() bool {
		text, code = status(invite, "--timeout", "15s")
		return strings.Contains(text, "rank 2 is late: others wait for it in op ")
	})
	require.Equal(t, exitStuck, code, text)
	require.Contains(t, text, fmt.Sprintf("kill -CONT %d", ps[2].Pid()))

	// The whole host is: nobody answers there.
	ps[3].Signal(syscall.SIGSTOP)
	text, code = status(invite, "--timeout", "2s")
	require.Equal(t, exitStuck, code, text)
	require.Equal(t, 2, strings.Count(text, " silent "), text)
	require.Contains(t, text, "no answer")
}
