package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/chaos"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

// job is three nodes of one rank each, on hosts of their own. Node 0 is on the first host, and all write to one output.
type job struct {
	*world
	hosts []*harness.Host
	flags string
	env   []string
	out   *output
}

func newJob(t *testing.T, hosts int, flags string, env ...string) *job {
	env = append(env, "SERRY_HEARTBEAT_LIMIT=3s", "SERRY_FR_DIR=off", "TMPDIR="+t.TempDir())
	return &job{hosts: harness.Hosts(t, hosts), world: newWorld(t), flags: flags, env: env, out: &output{}}
}

func (j *job) launch(node, host int) *exec.Cmd {
	flags := fmt.Sprintf("--as serry run --nnodes 3 --node-rank %d --rdzv %s:29500 --run-id job --grace 0 %s", node, j.hosts[0].IP, j.flags)
	cmd := exec.Command(self(j.t), args(flags, ranks(j.t, "steps="+j.dir))...)
	cmd.Env = append(os.Environ(), j.env...)
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = j.out, j.out, 10*time.Second
	require.NoError(j.t, j.hosts[host].Start(cmd))
	j.t.Cleanup(func() { _ = cmd.Process.Signal(syscall.SIGTERM); _ = cmd.Wait() })
	return cmd
}

func (j *job) start() (launchers []*exec.Cmd, pids []int) {
	for node := range 3 {
		launchers = append(launchers, j.launch(node, node))
	}
	return launchers, j.await(j.out, nil, 0, 1, 2)
}

// awaitLine waits for a line that has all of the texts.
func (j *job) awaitLine(texts ...string) {
	j.t.Helper()
	found := func() bool {
		for line := range strings.Lines(j.out.String()) {
			all := true
			for _, text := range texts {
				all = all && strings.Contains(line, text)
			}
			if all {
				return true
			}
		}
		return false
	}
	for end := time.Now().Add(time.Minute); !found(); time.Sleep(50 * time.Millisecond) {
		require.True(j.t, time.Now().Before(end), "no line with %q in:\n%s", texts, tail(j.out.String()))
	}
}

// replaceTwoHosts makes the hosts of nodes 1 and 2 vanish, and starts those nodes at new addresses.
func (j *job) replaceTwoHosts(launchers []*exec.Cmd, pids []int) {
	for _, node := range []int{1, 2} {
		require.NoError(j.t, j.hosts[node].Cut(true))
		kill(j.t, launchers[node].Process.Pid, pids[node])
	}
	kill(j.t, pids[0]) // it would wait for a quorum first
	j.launch(1, 3)
	j.launch(2, 4)
}

// A replacement has connected to members on other hosts, which then exit.
func TestMembersExitWhileReplacementWaits(t *testing.T) {
	t.Parallel()
	j := newJob(t, 3, "--max-restarts 1", "TEST_NO_BOUNDARY=1")
	_, pids := j.start()
	kill(t, pids[2])
	j.awaitLine("[2]", "waiting to be admitted")
	kill(t, pids[:2]...)
	j.await(j.out, pids, 0, 1, 2)
}

func TestStatelessJobAtNewAddresses(t *testing.T) {
	t.Parallel()
	j := newJob(t, 5, "--max-restarts -1 --stateless")
	launchers, pids := j.start()
	j.replaceTwoHosts(launchers, pids)
	j.await(j.out, pids, 0, 1, 2)
}

// Without --stateless the old members may be alive, so the ranks wait and say for whom.
func TestJobWaitsForVanishedHosts(t *testing.T) {
	if !long.Enabled {
		t.Skip("needs the long tag")
	}
	j := newJob(t, 5, "--max-restarts -1")
	launchers, pids := j.start()
	j.replaceTwoHosts(launchers, pids)
	j.awaitLine("[0]", "waiting to be admitted", "after=20s", "rank 1 at "+j.hosts[1].IP)
	require.NotContains(t, j.out.String(), "starting a new world")
}

func TestRestartAllAtNewAddresses(t *testing.T) {
	if !long.Enabled {
		t.Skip("needs the long tag")
	}
	j := newJob(t, 5, "--max-restarts 1 --restart-all", "TEST_NO_BOUNDARY=1")
	launchers, pids := j.start()
	j.replaceTwoHosts(launchers, pids)
	j.await(j.out, pids, 0, 1, 2)
}

// Both the rank that dials and the one that is dialled name the other.
func TestStartNamesUnreachableRank(t *testing.T) {
	t.Parallel()
	j := newJob(t, 3, "")
	require.NoError(t, j.hosts[1].CutTo(j.hosts[2], true))
	for node := range 3 {
		j.launch(node, node)
	}
	j.awaitLine("[1]", "not connected to each other", "rank 2 at "+j.hosts[2].IP, "dial tcp")
	j.awaitLine("[2]", "not connected to each other", "rank 1 at "+j.hosts[1].IP, "dial tcp")
}

func TestReplacementNamesUnreachableRank(t *testing.T) {
	if !long.Enabled {
		t.Skip("needs the long tag")
	}
	j := newJob(t, 3, "--max-restarts -1 --backoff 1s")
	_, pids := j.start()
	kill(t, pids[2])
	require.NoError(t, j.hosts[1].CutTo(j.hosts[2], true))
	j.awaitLine("[2]", "waiting to be admitted", "rank 1 at "+j.hosts[1].IP, "dial tcp")
}

// The replacement of rank 1 may only join, and finds that rank 0 has gone too. That is not its second failure.
func TestJoiningAnEndingWorldIsFree(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	w := newWorld(t)
	launcher, out := process(t, args("run -n 2 --max-restarts 1 --run-id job --rdzv", serveStore(t), ranks(t, "pid@1", "set=TEST_NO_BOUNDARY=1", "steps="+w.dir)))
	defer func() { _ = launcher.Process.Signal(syscall.SIGTERM); _ = launcher.Wait() }()
	old := w.await(out, nil, 0, 1)
	kill(t, old[1])
	out.await(t, "[1] joining", 2)
	replacement := pids(t, out)[1]

	require.NoError(t, launcher.Process.Signal(syscall.SIGSTOP)) // so that no new rank 0 starts a world for the replacement
	defer func() { _ = launcher.Process.Signal(syscall.SIGCONT) }()
	kill(t, old[0])
	require.Eventually(t, func() bool {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", replacement))
		return strings.Contains(string(stat), ") Z ")
	}, time.Minute, 10*time.Millisecond)
	require.NoError(t, launcher.Process.Signal(syscall.SIGCONT))
	w.await(out, old, 0, 1)
	require.Contains(t, out.String(), "rank 1: exit code 1; the world ended before it could join, so the restart in 200ms is not counted")
}

func TestRestartAllStartsNewWorld(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	launcher, out := process(t, args("run -n 3 --max-restarts 1 --restart-all", ranks(t, "set=TEST_NO_BOUNDARY=1", "steps="+w.dir)))
	old := w.await(out, nil, 0, 1, 2)
	kill(t, old[1])
	kill(t, w.await(out, old, 0, 1, 2)[2])
	require.Equal(t, 137, exitCodeOf(t, launcher, out))
	require.Contains(t, out.String(), "serry: stopping all ranks: rank 1 was ended by SIGKILL\n")
	require.Contains(t, out.String(), "serry: all ranks: restart 1 of 1 in 200ms\n")
	require.Contains(t, out.String(), "serry: not restarting the job (--max-restarts is 1)\n")
}

func TestRestartsScenario(t *testing.T) { launcherScenario(t, "restarts") }

func TestTheLauncherReportsAnExit(t *testing.T) {
	reported := launcherScenario(t, "only-rank").Bars[0]
	require.True(t, reported.OK, "%+v", reported)
}

// launcherScenario runs a scenario that needs serry run, which the tests of package chaos do not have.
func launcherScenario(t *testing.T, name string) *chaos.Result {
	t.Parallel()
	cfg := chaos.Defaults()
	if !long.Enabled {
		cfg.Faults = 1
	}
	o := chaos.Options{Self: []string{self(t), "--as", "serry", "chaos", "rank"}, Keep: t.TempDir()}
	results, err := chaos.RunScenarios(t.Context(), o, cfg, name)
	require.NoError(t, err)
	if results[0].Skipped != "" {
		t.Skip(results[0].Skipped)
	}
	require.Empty(t, results[0].Found)
	require.Positive(t, results[0].Faults)
	return results[0]
}
