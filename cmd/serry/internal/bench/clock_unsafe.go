package bench

import _ "unsafe" // for linkname

// monotonic reads CLOCK_MONOTONIC, which all processes of a host share, in nanoseconds. Package time gives it only since the
// start of the process, and a system call takes longer than what is to be timed.
//
//go:linkname monotonic runtime.nanotime
func monotonic() int64
