package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
)

// The test's binary is also the program, as a rank.
func TestMain(m *testing.M) {
	if os.Getenv("RANK") != "" {
		injectFaults()
		main()
		return
	}
	os.Exit(m.Run())
}

func TestKillRepairAndReplace(t *testing.T) {
	require.Contains(t, harness.RepairAndReplace(t, os.Args[0]), "repairing")
}

// injectFaults lets a line on the standard input say how this rank's experts fail.
func injectFaults() {
	var fault atomic.Value
	go func() {
		var line string
		_, _ = fmt.Scanln(&line)
		fault.Store(line)
	}()
	healthy := expert
	expert = func(weights []byte, x, y []float32) error {
		switch how := fault.Load(); {
		case how == "panic":
			panic("injected")
		case how == "error", how == "rows" && x[0] != 0:
			return errors.New("injected")
		}
		return healthy(weights, x, y)
	}
}

// startRanks starts four ranks, and waits until they serve.
func startRanks(t *testing.T) (ranks []*harness.Proc) {
	rendezvous := "SERRY_RENDEZVOUS=file://" + filepath.Join(t.TempDir(), "store")
	for rank := range 4 {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), rendezvous, "SERRY_FR_DIR=off", "WORLD_SIZE=4", fmt.Sprint("RANK=", rank))
		p, err := harness.Spawn(fmt.Sprint("rank ", rank), cmd)
		require.NoError(t, err)
		t.Cleanup(func() {
			p.Signal(syscall.SIGKILL)
			_, _ = p.Wait(time.Minute)
		})
		ranks = append(ranks, p)
	}
	await(t, ranks, "4 ranks, survives a loss: true")
	return ranks
}

func await(t *testing.T, ranks []*harness.Proc, text string) {
	for _, p := range ranks {
		_, err := p.Find(0, time.Minute, func(line string) bool { return strings.Contains(line, text) })
		require.NoError(t, err, p.Stderr())
	}
}

// The program checks each sum, and logs each step that has none.
func TestBrokenExpertsCostOneRank(t *testing.T) {
	for _, how := range []string{"error", "panic"} {
		t.Run(how, func(t *testing.T) {
			ranks := startRanks(t)
			require.NoError(t, ranks[0].Tell("%s", how))
			code, _ := ranks[0].Wait(time.Minute)
			require.Positive(t, code)
			require.Contains(t, ranks[0].Stderr(), "injected")
			await(t, ranks[1:], "3 ranks, survives a loss: true")
			for _, p := range ranks[1:] {
				require.NotRegexp(t, "failed the step|failed on|gave \\[", p.Stderr())
			}
		})
	}
}

func TestBadRowsRemoveNoRank(t *testing.T) {
	ranks := startRanks(t)
	for _, p := range ranks {
		require.NoError(t, p.Tell("rows"))
	}
	for _, p := range ranks {
		failedOften := func() bool { return strings.Count(p.Stderr(), "failed on this rank's token") > 10 }
		require.Eventually(t, failedOften, time.Minute, 10*time.Millisecond)
	}
	for _, p := range ranks {
		require.False(t, p.Ended(), p.Stderr())
	}
}
