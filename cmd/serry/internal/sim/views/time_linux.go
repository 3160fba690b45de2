package views

import (
	"time"

	"golang.org/x/sys/unix"
)

// threadTime is the processor time of this thread. It does not grow while others have the processor.
func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t)
	return time.Duration(t.Nano())
}
