package cluster

import (
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// A worker that hangs is evicted after the group's timeout, killed and replaced.
func TestHungWorkerIsReplaced(t *testing.T) {
	long.Only(t)
	f := start(t, tinyConfig(t))
	clients := f.submitEndless(4)
	hung := f.Stats().Workers[0].PID
	require.NoError(t, syscall.Kill(hung, syscall.SIGSTOP))
	f.until("the worker is replaced", func() bool { w := f.Stats().Workers[0]; return w.Ready && w.PID != hung })
	f.advance(clients)
	f.verify(clients...)
}

// Random workers are killed in bursts, whatever state they and the others are in.
func TestOverlappingKills(t *testing.T) {
	long.Only(t)
	for _, links := range []string{"auto", "tcp"} {
		t.Run(links, func(t *testing.T) {
			cfg := tinyConfig(t)
			cfg.Links = links
			f := start(t, cfg)
			for range 40 {
				clients := f.submitEndless(5)
				for range 1 + rand.IntN(5) {
					time.Sleep(rand.N(time.Duration(1+rand.IntN(2)*100) * time.Millisecond))
					if pid := f.Stats().Workers[rand.IntN(cfg.Workers)].PID; pid != 0 {
						_ = syscall.Kill(pid, syscall.SIGKILL) // it may have ended meanwhile
					}
				}
				f.advance(clients)
				f.allReady()
				f.verify(clients...)
			}
			require.Empty(t, f.eventsOf("error"))
			t.Logf("%d workers died, %d restarts of all", f.Stats().Failures, len(f.eventsOf("restart")))
		})
	}
}
