package chaos

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/testing/harness"
)

// stalls are the times in which a core did not even wake a thread that only sleeps: a hypervisor or another program had it.
// Who is late then is late because of the machine.
type stalls struct {
	stop context.CancelFunc
	wait sync.WaitGroup
	mu   sync.Mutex
	all  [][2]int64 // of harness.Mono
}

const (
	napFor    = 500 * time.Microsecond
	stallFrom = 2 * time.Millisecond // what the kernel's scheduler may take for itself
)

// watchStalls has a thread of this process nap on each core until the result is asked for.
func watchStalls() *stalls {
	ctx, cancel := context.WithCancel(context.Background())
	s := &stalls{stop: cancel}
	for core := range runtime.NumCPU() {
		s.wait.Go(func() {
			runtime.LockOSThread() // and ends with the goroutine, as it is pinned
			pin(core)
			for ctx.Err() == nil {
				due := harness.Mono() + int64(napFor)
				nap(napFor)
				if now := harness.Mono(); now-due >= int64(stallFrom) {
					s.mu.Lock()
					s.all = append(s.all, [2]int64{due, now})
					s.mu.Unlock()
				}
			}
		})
	}
	return s
}

// end stops the watch.
func (s *stalls) end() {
	s.stop()
	s.wait.Wait()
}

// in is for how much of the time between two moments some core stood still.
func (s *stalls) in(from, to int64) (still int64) {
	slices.SortFunc(s.all, func(a, b [2]int64) int { return cmp.Compare(a[0], b[0]) })
	for _, x := range s.all {
		if lo, hi := max(x[0], from), min(x[1], to); hi > lo {
			still, from = still+hi-lo, hi
		}
	}
	return still
}
