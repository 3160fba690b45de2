// Package coredump tells whether a process is writing its core file. Such a process never runs again, but Linux closes its
// sockets and reports its exit only afterwards.
package coredump

import (
	"bytes"
	"fmt"
	"os"
	"time"
)

// Settle is how long after the start of a dump all other threads of the process have surely stopped.
const Settle = 50 * time.Millisecond

// InProgress reports whether a process dumps core. It is false if the process cannot be seen.
func InProgress(pid int) bool {
	if pid <= 0 {
		return false
	}
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	return bytes.Contains(status, []byte("\nCoreDumping:\t1"))
}

// PidOf returns the number in /proc of a pidfd's process. It is not positive if that has ended, or cannot be seen.
func PidOf(pidfd int) (pid int) {
	info, _ := os.ReadFile(fmt.Sprintf("/proc/self/fdinfo/%d", pidfd))
	_, rest, _ := bytes.Cut(info, []byte("\nPid:"))
	_, _ = fmt.Sscan(string(rest), &pid)
	return pid
}
