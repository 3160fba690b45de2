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

// stalls records the periods in which a core did not even wake a sleeping thread, because the hypervisor or another program had it. A delay
// in such a period is not serry's fault.
type stalls struct {
	stop context.CancelFunc
	wait sync.WaitGroup
	mu   sync.Mutex
	all  [][2]int64 // the start and end of each period, on the clock of harness.Mono
}

const (
	napFor    = 500 * time.Microsecond
	stallFrom = 2 * time.Millisecond // shorter delays are normal for the kernel's scheduler
)

// watchStalls starts a thread on each core that sleeps briefly in a loop, until end is called.
func watchStalls() *stalls {
	ctx, cancel := context.WithCancel(context.Background())
	s := &stalls{stop: cancel}
	for core := range runtime.NumCPU() {
		s.wait.Go(func() {
			runtime.LockOSThread() // never unlocked, so the pinned thread ends with the goroutine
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

// in returns how much of the time between from and to at least one core was stalled.
func (s *stalls) in(from, to int64) (still int64) {
	slices.SortFunc(s.all, func(a, b [2]int64) int { return cmp.Compare(a[0], b[0]) })
	for _, x := range s.all {
		if lo, hi := max(x[0], from), min(x[1], to); hi > lo {
			still, from = still+hi-lo, hi
		}
	}
	return still
}
