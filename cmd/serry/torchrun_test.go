package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRunPythonScript(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("SERRY_PYTHON", "echo")
	require.NoError(t, os.WriteFile("train.py", []byte("print(1)\n"), 0o644))
	require.NoError(t, os.WriteFile("own.py", []byte("#!/bin/sh\necho own interpreter\n"), 0o755))
	for command, want := range map[string]string{
		"train.py --lr 1": "[0] -u train.py --lr 1\n",
		"-m pkg.train -n": "[0] -u -m pkg.train -n\n",
		"./own.py":        "[0] own interpreter\n",
	} {
		var out bytes.Buffer
		require.Zero(t, run(args("run -q", command), &out, &out), &out)
		require.Equal(t, want, out.String())
	}
}

func TestRunSetsTorchrunVariables(t *testing.T) {
	for _, name := range []string{"OMP_NUM_THREADS", "TORCH_NCCL_ASYNC_ERROR_HANDLING"} {
		t.Setenv(name, "") // restores it afterwards
		require.NoError(t, os.Unsetenv(name))
	}
	env := func(flags string) string {
		var out bytes.Buffer
		require.Zero(t, run(args("run -q", flags, "printenv"), &out, &out))
		return out.String()
	}
	dir := t.TempDir()
	got := env("-n 2 --log-dir " + dir)
	for _, want := range []string{
		"OMP_NUM_THREADS=1", "ROLE_RANK=1", "ROLE_NAME=default", "ROLE_WORLD_SIZE=2", "GROUP_WORLD_SIZE=1",
		"TORCH_NCCL_ASYNC_ERROR_HANDLING=1", "TORCHELASTIC_ERROR_FILE=" + filepath.Join(dir, "rank-1.error.json"),
	} {
		require.Contains(t, got, "[1] "+want+"\n")
	}
	require.NotContains(t, env("-n 1"), "] OMP_NUM_THREADS=")
	t.Setenv("OMP_NUM_THREADS", "7")
	require.Contains(t, env("-n 2"), "[1] OMP_NUM_THREADS=7\n")
}

func TestRestartCountStaysZero(t *testing.T) {
	var out bytes.Buffer
	script := []string{"sh", "-c", "echo count $TORCHELASTIC_RESTART_COUNT; exit 1"}
	require.Equal(t, 1, run(args("run -q --max-restarts 1 --backoff 0", script), &out, &out))
	require.Equal(t, "[0] count 0\n[0] count 0\n", out.String())
}

func TestTorchrunOutputFlags(t *testing.T) {
	for flags, shown := range map[string][]string{
		"--tee 3":                {"[0] out", "[0] err", "[1] out", "[1] err"},
		"--local_ranks_filter 1": {"[1] out", "[1] err"},
		"-r 1":                   {"[0] err", "[1] err"},
		"-r 3 -t 0:1,1:2":        {"[0] out", "[1] err"},
	} {
		var out, errs bytes.Buffer
		dir := t.TempDir()
		require.Zero(t, run(args("run -q -n 2 --log_dir", dir, flags, []string{"sh", "-c", "echo out; echo err >&2"}), &out, &errs))
		require.ElementsMatch(t, shown, strings.Split(strings.TrimSpace(out.String()+errs.String()), "\n"), flags)
		log, err := os.ReadFile(filepath.Join(dir, "rank-0.log"))
		require.NoError(t, err)
		require.ElementsMatch(t, []string{"out", "err"}, strings.Fields(string(log)), flags)
	}
}

func TestTorchTLSIsRefusedByName(t *testing.T) {
	for _, name := range []string{"PSK", "CERT", "KEY", "CA"} {
		name = "TORCH_TCPSTORE_TLS_" + name
		t.Setenv(name, "hunter2")
		var out output
		require.Equal(t, 2, run(args("run -q true"), &out, &out))
		require.Contains(t, out.String(), name+" is set")
		require.NotContains(t, out.String(), "hunter2")
		require.NotContains(t, out.String(), "--rdzv")
		t.Setenv(name, "")
		require.Zero(t, run(args("run -q true"), &out, &out))
	}
}

func TestOtherTorchrunFlags(t *testing.T) {
	for _, c := range []struct {
		flags string
		code  int
		want  string
	}{
		{"--role trainer --monitor_interval 0.1 --start_method spawn --shutdown_timeout 30", 0, "[0] trainer"},
		{"--start-method fork", 0, "ignoring --start-method fork"},
		{"--start-method clone", 2, "want spawn, fork or forkserver"},
		{"--rdzv_conf password=hunter2", 0, "ignoring --rdzv-conf"},
		{"--run_path", 0, "ignoring --run-path"},
		{"-r 3", 0, "ignoring --redirects and --tee without --log-dir"},
		{"--tag=false --local-ranks-filter 0", 0, "do not affect the ranks' output with --tag=false"},
		{"--tee 4", 2, "--tee 4: want 0 (none)"},
		{"--local-ranks-filter 1", 2, "want a list of local ranks below 1"},
	} {
		var out output
		require.Equal(t, c.code, run(args("run -q", c.flags, "printenv ROLE_NAME"), &out, &out), c.flags)
		require.Contains(t, out.String(), c.want, c.flags)
		require.Equal(t, strings.HasPrefix(c.want, "ignoring"), strings.Contains(out.String(), "ignoring"), c.flags)
		require.NotContains(t, out.String(), "hunter2")
	}
}

func FuzzStreamChoice(f *testing.F) {
	f.Add("3")
	f.Add("0:1,1:2")
	f.Fuzz(func(t *testing.T, text string) {
		choice, _ := parseStreamChoice(text)
		for rank, mask := range choice {
			require.True(t, rank >= allRanks && 1 <= mask && mask <= 3)
		}
	})
}
