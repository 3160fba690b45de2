package bench

import _ "unsafe" // for linkname

// monotonic reads CLOCK_MONOTONIC, which all processes of a host share, in nanoseconds. Package time exposes that clock only relative to
// the start of the process, and a system call takes longer than the shortest operations that are timed.
//
//go:linkname monotonic runtime.nanotime
func monotonic() int64
