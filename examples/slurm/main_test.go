//go:build linux

package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// rankName is the name under which the test binary runs the example.
const rankName = "slurm-rank"

func TestMain(m *testing.M) {
	if os.Args[0] == rankName {
		main()
		return
	}
	m.Run()
}

// Rank 2 stands for a replacement in a job of its own, which gets no signal when the first job ends.
func TestNoRankOutlivesTheJob(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	self, err := os.Executable()
	require.NoError(t, err)
	dir := t.TempDir()
	checkpoint := filepath.Join(dir, "checkpoint")
	var ranks [3]*exec.Cmd
	var outputs [3]*bufio.Reader
	var logs [3]strings.Builder
	for r := range ranks {
		cmd := exec.CommandContext(ctx, self, checkpoint)
		cmd.Args[0], cmd.Stderr = rankName, &logs[r]
		cmd.Env = append(os.Environ(), fmt.Sprint("RANK=", r), "WORLD_SIZE=3", "SERRY_FR_DIR=off",
			"SERRY_RENDEZVOUS=file://"+filepath.Join(dir, "store"))
		out, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		ranks[r], outputs[r] = cmd, bufio.NewReader(out)
	}
	for _, out := range outputs {
		line, err := out.ReadString('\n')
		require.NoError(t, err)
		require.Contains(t, line, ": 3 ranks")
	}
	for _, cmd := range ranks[:2] {
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	}
	for r, cmd := range ranks[:2] {
		require.NoError(t, cmd.Wait(), &logs[r])
	}
	require.EqualError(t, ranks[2].Wait(), "exit status 1")
	require.Contains(t, logs[2].String(), "the world is too small")
	require.FileExists(t, checkpoint)
}
