package host

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// SchedYield gives the core to another thread that is ready. It does not
// release the goroutine's P: the Go scheduler does not notice it.
func SchedYield() { _, _, _ = unix.RawSyscall(unix.SYS_SCHED_YIELD, 0, 0, 0) }

// promptSlice is the shortest time slice that the kernel accepts.
const promptSlice = 100 * time.Microsecond

// SchedPrompt requests short time slices for the calling thread. The thread gets no more CPU time than others, but runs sooner after a
// wake-up on a busy core. It needs no privilege. It has no effect before Linux 6.12, or on a thread whose policy is not SCHED_NORMAL.
func SchedPrompt() error {
	a, err := unix.SchedGetAttr(0, 0)
	if err != nil {
		return fmt.Errorf("host: sched_getattr: %w", err)
	}
	if a.Policy != unix.SCHED_NORMAL {
		return nil
	}
	a.Runtime = uint64(promptSlice)
	if err := unix.SchedSetAttr(0, a, 0); err != nil {
		return fmt.Errorf("host: sched_setattr: %w", err)
	}
	return nil
}
