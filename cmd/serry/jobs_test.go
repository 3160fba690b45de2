package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
)

// A stopped rank that is alone on its host cannot learn of its eviction. Its launcher asks the other hosts.
func TestStoppedRankIsReplaced(t *testing.T) {
	t.Parallel()
	j := newJob(t, 3, "--max-restarts 1")
	_, pids := j.start()
	require.NoError(t, syscall.Kill(pids[1], syscall.SIGSTOP))
	j.awaitLine("rank 1 was evicted, and has not noticed")
	now := j.await(j.out, pids[1:2], 0, 1, 2)
	require.Equal(t, []int{pids[0], pids[2]}, []int{now[0], now[2]})
}

func TestSignalsToHandle(t *testing.T) {
	t.Parallel()
	const program = `trap "echo warned" USR1; trap "echo saved; exit" QUIT; echo ready; while :; do sleep 0.02; done`
	cmd, out := process(t, []string{"run", "--signals-to-handle", "SIGTERM,SIGINT,quit,SIGUSR1,SIGKILL", "sh", "-c", "ulimit -c 0; " + program})
	out.await(t, "ready", 1)
	require.NoError(t, cmd.Process.Signal(syscall.SIGUSR1))
	out.await(t, "warned", 1)
	require.NotContains(t, out.String(), "stopping")
	require.NoError(t, cmd.Process.Signal(syscall.SIGQUIT))
	require.Equal(t, 128+int(syscall.SIGQUIT), exitCodeOf(t, cmd, out))
	for _, text := range []string{"saved", "ignoring SIGKILL", "handling SIGHUP too"} {
		require.Contains(t, out.String(), text)
	}
}

// inSlurmStep returns the launcher of one of two nodes.
func inSlurmStep(t *testing.T, node int, flags string, do ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), self(t), args("--as serry run "+flags, ranks(t, do...))...)
	cmd.Env = append(os.Environ(), strings.Fields(fmt.Sprintf("SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_STEP_NUM_NODES=2 SLURM_STEP_NUM_TASKS=2 "+
		"SLURM_NODEID=%d SLURM_STEP_NODELIST=127.0.0.[1-2]", node))...)
	return cmd
}

func TestSlurmStep(t *testing.T) {
	t.Parallel()
	flags, out := "--slurm -n 2 --rdzv 127.0.0.1:"+harness.FreePort(t), &output{}
	var launchers []*exec.Cmd
	for node := range 2 {
		cmd := inSlurmStep(t, node, flags, "meet")
		cmd.Stdout, cmd.Stderr = out, out
		require.NoError(t, cmd.Start())
		launchers = append(launchers, cmd)
	}
	for _, cmd := range launchers {
		require.Zero(t, exitCodeOf(t, cmd, out), out)
	}
	require.Contains(t, out.String(), "met 3 of 4")
	require.Contains(t, out.String(), "--run-id slurm-7.0")

	for flags, want := range map[string]string{"-n 1": "each runs a world of its own", "--slurm --node-rank 0": "this is node 1 of its Slurm step"} {
		said, _ := inSlurmStep(t, 1, flags).CombinedOutput()
		require.Contains(t, string(said), want)
	}
}

// torchrun's usual line has no node ranks. The third launcher is one too many.
func TestC10dAssignsNodeRanks(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	line := args("run --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-id job --rdzv-endpoint 127.0.0.1:"+harness.FreePort(t), ranks(t, "steps="+w.dir))
	var out *output
	for range 2 {
		var launcher *exec.Cmd
		launcher, out = process(t, line)
		defer func() { _ = launcher.Process.Signal(syscall.SIGTERM); _ = launcher.Wait() }()
	}
	w.await(out, nil, 0, 1)
	third, out := process(t, line)
	require.Equal(t, 1, exitCodeOf(t, third, out))
	require.Contains(t, out.String(), "all 2 node ranks of run job are taken")
}

// The launcher on the endpoint's host becomes node 0, although it comes last.
func TestC10dOnSeveralHosts(t *testing.T) {
	t.Parallel()
	j := newJob(t, 3, "")
	for _, host := range []int{2, 1, 0} {
		cmd := exec.Command(self(t), args("--as serry run --nnodes 3 --rdzv-backend c10d --rdzv-endpoint "+j.hosts[0].IP, ranks(t, "steps="+j.dir))...)
		cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), j.env...), j.out, j.out
		require.NoError(t, j.hosts[host].Start(cmd))
		defer func() { _ = cmd.Process.Signal(syscall.SIGTERM); _ = cmd.Wait() }()
	}
	j.await(j.out, nil, 0, 1, 2)
}
