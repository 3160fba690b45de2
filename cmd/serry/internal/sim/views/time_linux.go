package views

import (
	"time"

	"golang.org/x/sys/unix"
)

// threadTime returns this thread's CPU time, which does not grow while the thread is descheduled.
func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t)
	return time.Duration(t.Nano())
}
