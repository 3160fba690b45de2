package host

import "golang.org/x/sys/unix"

// Mono returns the time in nanoseconds on a monotonic clock that all processes of this host share. It makes a system call, so prefer
// Nanotime within a process.
func Mono() int64 {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail, because every kernel has this clock
	return t.Nano()
}
