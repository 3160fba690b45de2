package main

import (
	"bytes"
	"os"
	"path/filepath"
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
