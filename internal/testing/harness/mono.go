package harness

import (
	"time"

	"github.com/serry-project/serry/device/host"
)

// Mono returns the time in nanoseconds on a monotonic clock that all processes of this machine share.
func Mono() int64 { return host.Mono() }

// MonoOf converts a time to Mono's clock. It retries if the thread was preempted between reading the two clocks, because the result would
// then be too early.
func MonoOf(at time.Time) (mono int64) {
	for range 100 {
		before := Mono()
		mono = before - int64(time.Since(at))
		if Mono()-before < int64(50*time.Microsecond) {
			break
		}
	}
	return mono
}
