package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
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
	rendezvous := "SERRY_RENDEZVOUS=file://" + filepath.Join(t.TempDir(), "store")
	start := func(rank, restarts int) *harness.Proc {
		cmd := exec.Command(os.Args[0])
		cmd.Env = append(os.Environ(), rendezvous, "SERRY_FR_DIR=off", "WORLD_SIZE=4",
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
