package main

import (
	"context"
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

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// stepsRank works in steps, prints each, and writes to a file of its own what the world is: its launcher may be gone.
func stepsRank(dir string) int {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute) // should the test lose it
	defer cancel()
	cfg, err := pg.FromEnv(ctx)
	fmt.Println("joining")
	if err == nil {
		err = steps(ctx, cfg, dir)
	}
	fmt.Println("ends:", err)
	return 1
}

func steps(ctx context.Context, cfg pg.Config, dir string) error {
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	step, _ := strconv.Atoi(string(w.Joined().Attach))
	one, sum := []int64{1}, []int64{0}
	for epoch := uint64(0); ; step++ {
		res, err := w.AllReduce(ctx, pg.I64(sum), pg.I64(one), pg.Sum)
		if err != nil {
			return err
		}
		fmt.Println("step", step)
		if res.Epoch != epoch {
			epoch = res.Epoch
			file := filepath.Join(dir, strconv.Itoa(w.Rank()))
			text := fmt.Sprintf("%d %d %v", os.Getpid(), step, res.Active.Slots())
			if err := os.WriteFile(file+".new", []byte(text), 0o600); err != nil {
				return err
			}
			if err := os.Rename(file+".new", file); err != nil {
				return err
			}
		}
		if os.Getenv("TEST_NO_BOUNDARY") == "" {
			if _, err := w.Boundary(ctx, func() []byte { return []byte(strconv.Itoa(step + 1)) }); err != nil {
				return err
			}
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// world is what the ranks of a test have written.
type world struct {
	t   *testing.T
	dir string
}

func newWorld(t *testing.T) *world {
	w := &world{t, t.TempDir()}
	t.Cleanup(func() {
		for rank := range 8 {
			if pid, _, _ := w.rank(rank); pid > 0 {
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
		}
	})
	return w
}

func (w *world) rank(rank int) (pid, step int, active string) {
	b, _ := os.ReadFile(filepath.Join(w.dir, strconv.Itoa(rank)))
	f := strings.SplitN(string(b), " ", 3)
	if len(f) < 3 {
		return 0, 0, ""
	}
	pid, _ = strconv.Atoi(f[0])
	step, _ = strconv.Atoi(f[1])
	return pid, step, f[2]
}

// await waits until these ranks work together, none of them as one of the processes old.
func (w *world) await(out fmt.Stringer, old []int, ranks ...int) (pids []int) {
	w.t.Helper()
	want := fmt.Sprint(ranks)
	for end := time.Now().Add(60 * time.Second); ; time.Sleep(5 * time.Millisecond) {
		pids = nil
		for _, r := range ranks {
			if pid, _, active := w.rank(r); active == want && syscall.Kill(pid, 0) == nil && !slices.Contains(old, pid) {
				pids = append(pids, pid)
			}
		}
		if len(pids) == len(ranks) {
			return pids
		}
		if time.Now().After(end) {
			w.t.Fatalf("ranks %v do not work together: %v\n%s%s", ranks, pids, tail(out.String()), w.states(ranks))
		}
	}
}

// states describes the test's processes and what the ranks wrote last. A rank that prints nothing may be gone, stopped, or in
// another world.
func (w *world) states(ranks []int) string {
	var b strings.Builder
	all, _ := exec.Command("ps", "-Aww", "-o", "pid,stat,time,wchan,args").Output()
	for line := range strings.Lines(string(all)) {
		if strings.Contains(line, w.dir) {
			b.WriteString(line)
		}
	}
	for _, r := range ranks {
		pid, step, active := w.rank(r)
		fmt.Fprintf(&b, "rank %d: pid %d, step %d, active %s; ", r, pid, step, active)
	}
	return b.String()
}

// tail is what was printed, without the steps.
func tail(text string) string {
	var b strings.Builder
	for line := range strings.Lines(text) {
		if !strings.Contains(line, "] step ") {
			b.WriteString(line)
		}
	}
	return b.String()
}

func kill(t *testing.T, pids ...int) {
	t.Helper()
	for _, pid := range pids {
		require.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
	}
}

// TestLauncherIsKilled: the ranks go on without it, also when one of them dies, and though nobody reads what they print.
func TestLauncherIsKilled(t *testing.T) {
	w := newWorld(t)
	cmd, out := process(t, args("run -n 4", ranks(t, "steps="+w.dir)))
	pids := w.await(out, nil, 0, 1, 2, 3)
	kill(t, cmd.Process.Pid)
	_ = cmd.Wait()
	time.Sleep(100 * time.Millisecond) // they print 20 times
	kill(t, pids[0])
	require.Equal(t, pids[1:], w.await(out, nil, 1, 2, 3))
}

// TestAllRanksDie: they found the world anew, whether they die at once or while the first one comes back.
func TestAllRanksDie(t *testing.T) {
	long.Slow(t)
	for _, first := range []bool{false, true} {
		t.Run(fmt.Sprintf("first=%v", first), func(t *testing.T) {
			w := newWorld(t)
			_, out := process(t, args("run -n 3 --max-restarts 1", ranks(t, "steps="+w.dir)))
			pids := w.await(out, nil, 0, 1, 2)
			if first {
				for _, pid := range pids[1:] { // so that they let nobody in
					require.NoError(t, syscall.Kill(pid, syscall.SIGSTOP))
				}
				kill(t, pids[0])
				out.await(t, "rank 0: ended by SIGKILL; restart 1", 1)
				time.Sleep(time.Second)
				pids = pids[1:]
			}
			kill(t, pids...)
			w.await(out, pids, 0, 1, 2)
			require.Contains(t, out.String(), "all previous members are gone; starting a new world")
		})
	}
}

// TestNodeZeroDies: with the rendezvous away the launcher of another host replaces a rank, and when the same command is run
// again its ranks enter at once, without a restart.
func TestNodeZeroDies(t *testing.T) {
	long.Slow(t)
	w, addr := newWorld(t), freePort(t)
	node := func(n int) (*exec.Cmd, *output) {
		return process(t, args(fmt.Sprintf("run -n 2 --nnodes 3 --node-rank %d --rdzv %s --max-restarts %d", n, addr, min(n, 1)), ranks(t, "steps="+w.dir)))
	}
	zero, out0 := node(0)
	_, out1 := node(1)
	_, _ = node(2)
	pids := w.await(out0, nil, 0, 1, 2, 3, 4, 5)
	kill(t, zero.Process.Pid, pids[0], pids[1])
	_ = zero.Wait()
	w.await(out1, nil, 2, 3, 4, 5)
	kill(t, pids[2])
	w.await(out1, pids[2:3], 2, 3, 4, 5)
	_, out0 = node(0)
	w.await(out0, pids[:3], 0, 1, 2, 3, 4, 5)
	for rank := range 6 {
		_, step, _ := w.rank(rank)
		require.Positive(t, step, "the world is the old one")
	}
}
