package cluster

import (
	"runtime"

	"golang.org/x/sys/unix"
)

// backgroundNice is the increase of a background thread's nice value. Such a thread gets about a quarter of a core that it shares with one
// normal thread.
const backgroundNice = 5

// inBackground runs f on a thread of lower priority. An unprivileged thread cannot raise its priority again, so the thread
// stays locked and ends with f.
func inBackground(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread()
		tid := unix.Gettid()
		if raw, err := unix.Getpriority(unix.PRIO_PROCESS, tid); err == nil { // the system call returns 20 - nice
			_ = unix.Setpriority(unix.PRIO_PROCESS, tid, 20-raw+backgroundNice) // f also works at normal priority
		}
		f()
	}()
	<-done
}
