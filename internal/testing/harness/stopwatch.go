package harness

import (
	"sync/atomic"
	"testing"
	"time"
)

// Stopwatch returns a clock that runs until the test ends, and skips the time in which a busy host did not run this process. Use it
// for upper bounds on a duration, and the real clock for lower bounds.
func Stopwatch(t testing.TB) (now func() time.Duration) {
	const tick = 5 * time.Millisecond
	var elapsed atomic.Int64
	done := make(chan struct{})
	t.Cleanup(func() { <-done })
	go func() {
		defer close(done)
		for t.Context().Err() == nil {
			before := time.Now()
			time.Sleep(tick)
			elapsed.Add(int64(min(time.Since(before), 4*tick)))
		}
	}()
	return func() time.Duration { return time.Duration(elapsed.Load()) }
}
