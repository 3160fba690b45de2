package launch_test

import (
	"context"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
	"github.com/serry-project/serry/internal/testing/long"
)

// Rank 1 is out of its world whenever it runs. It is replaced only while it has a restart left.
func TestHungRankIsReplacedWhileRestartsAreLeft(t *testing.T) {
	long.Slow(t)
	cfg, out := config(t, 2, "print=up", "hang")
	cfg.MaxRestarts, cfg.Grace = 1, time.Millisecond
	offered := make(chan int, 100)
	cfg.Evicted = func(_ context.Context, ranks map[int]int) (evicted, unknown []int) {
		offered <- len(ranks)
		for pid, rank := range ranks {
			if rank == 1 {
				evicted = append(evicted, pid)
			} else {
				unknown = append(unknown, pid)
			}
		}
		return evicted, unknown
	}
	l := start(t, cfg)
	out.await(t, "[1] up", 2)
	out.await(t, "rank 1 was evicted, and has not noticed", 1)
	require.Equal(t, []int{2, 2, 1}, []int{<-offered, <-offered, <-offered})
	require.Zero(t, l.Results()[0].Restarts)
}

func TestFinishedJobIsNotRestarted(t *testing.T) {
	cfg, _ := config(t, 2, "exit=0@0", "report=world-ended", "exit=1")
	cfg.MaxRestarts = launch.Unlimited
	gaveUp := make(chan string, 1)
	cfg.OnEvent = func(e launch.Event) {
		if e.Kind == launch.GaveUp {
			gaveUp <- e.Reason
		}
	}
	require.Equal(t, 1, exitError(t, start(t, cfg).Wait()).Rank)
	require.Contains(t, <-gaveUp, "its world has ended")
}

// Rank 0 catches the signal, rank 1 does not, and rank 2 is a wrapper around a program that does.
func TestForward(t *testing.T) {
	const catches = `trap "echo got $RANK" USR1; echo ready; while :; do sleep 0.02; done`
	cfg, out := config(t, 3)
	cfg.Command = []string{"sh", "-c", `case $RANK in 0) eval "$0";; 1) echo ready; exec sleep 600;; 2) sh -c "$0"; echo ended;; esac`, catches}
	l := start(t, cfg)
	out.await(t, "ready", 3)
	l.Forward(syscall.SIGUSR1)
	out.await(t, "got 0", 1)
	out.await(t, "got 2", 1)
	l.Stop(syscall.SIGKILL)
	require.Error(t, l.Wait())
	for _, r := range l.Results() {
		require.Equal(t, syscall.SIGKILL, r.Signal)
	}
}

// The wrapper dies of SIGTERM at once, and its program needs some time to save.
func TestProgramOfAWrapperGetsTheGracePeriod(t *testing.T) {
	const saves = `trap "sleep 0.3; echo saved; exit" TERM; echo ready; while :; do sleep 0.02; done`
	cfg, out := config(t, 1)
	cfg.Command, cfg.Grace = []string{"sh", "-c", `sh -c "$0"; echo ended`, saves}, time.Hour
	l := start(t, cfg)
	out.await(t, "ready", 1)
	l.Stop(syscall.SIGTERM)
	require.Error(t, l.Wait())
	require.Contains(t, out.String(), "saved")
}
