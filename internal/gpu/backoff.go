package gpu

import (
	"runtime"
	"time"
)

// Backoff paces the polling of an event: it yields at first, and then sleeps for longer and longer. The zero value is ready.
type Backoff struct{ start time.Time }

// Elapsed returns the time since the first call of either method.
func (b *Backoff) Elapsed() time.Duration {
	if b.start.IsZero() {
		b.start = time.Now()
	}
	return time.Since(b.start)
}

// Pause waits before the next poll.
func (b *Backoff) Pause() {
	const spinFor, longestSleep = 200 * time.Microsecond, time.Millisecond
	if waited := b.Elapsed(); waited < spinFor {
		runtime.Gosched()
	} else {
		time.Sleep(min(waited/8, longestSleep))
	}
}
