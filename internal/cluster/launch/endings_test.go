package launch_test

import (
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/launch"
)

// Rank 1 leaves its world first, but its victim exits before it.
func TestTheFirstFailureIsNoVictim(t *testing.T) {
	cfg, out := config(t, 2, "report=joined", "leave=@1", "catch", "exit=7@1", "exit=1")
	exited := make(chan int, 2)
	cfg.OnEvent = func(e launch.Event) {
		if e.Kind == launch.GaveUp {
			exited <- e.Rank
		}
	}
	l := start(t, cfg)
	out.await(t, "ready", 2)
	for rank := range 2 {
		require.NoError(t, l.Kill(rank, syscall.SIGTERM))
		require.Equal(t, rank, <-exited)
	}
	require.Equal(t, &launch.ExitError{Rank: 1, Code: 7}, exitError(t, l.Wait()))
}

// Ranks 1 and 2 are lost, and their replacements never join.
func TestReplacementsEndWithTheLastMember(t *testing.T) {
	for _, backoff := range []time.Duration{time.Millisecond, time.Hour} {
		cfg, out := config(t, 3, "report=joined@0", "report=joined@1!", "report=joined@2!",
			"catch=@0", "exit=0@0", "exit=7@1!", "exit=7@2!", "print=loading", "hang")
		cfg.MaxRestarts, cfg.Backoff, cfg.BackoffMax = launch.Unlimited, backoff, backoff
		events := make(chan launch.Event, 100)
		cfg.OnEvent = func(e launch.Event) {
			if e.Kind == launch.Restarting || e.Kind == launch.GaveUp {
				events <- e
			}
		}
		l := start(t, cfg)
		out.await(t, "ready", 1)
		require.Equal(t, [2]launch.Kind{launch.Restarting, launch.Restarting}, [2]launch.Kind{(<-events).Kind, (<-events).Kind})
		if backoff < time.Hour {
			out.await(t, "loading", 2)
		}
		require.NoError(t, l.Kill(0, syscall.SIGTERM))
		require.Equal(t, 7, exitError(t, l.Wait()).Code)
		require.Len(t, events, 2)
		for range 2 {
			e := <-events
			require.Equal(t, 7, e.Code)
			require.Contains(t, e.Reason, "before a replacement could join")
		}
	}
}
