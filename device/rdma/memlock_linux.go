package rdma

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// minMemlock is the lowest limit on locked memory with which RDMA is used. The defaults of Linux (8 MiB) and Docker (64 KiB) would hardly
// hold one buffer.
const minMemlock = 256 << 20

// checkMemlock returns an error if this process's limit on locked memory is too low.
func checkMemlock() error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit); err != nil || limit.Cur >= minMemlock || mayLockAnyAmount() {
		return nil
	}
	return fmt.Errorf("this process may lock %d KiB, and needs at least %d MiB: %w", limit.Cur>>10, minMemlock>>20, ErrMemlock)
}

// mayLockAnyAmount reports whether the process has CAP_IPC_LOCK, which counts only in the initial user namespace.
func mayLockAnyAmount() bool {
	var sets [2]unix.CapUserData
	if unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0]) != nil || sets[0].Effective&(1<<unix.CAP_IPC_LOCK) == 0 {
		return false
	}
	ids, err := os.ReadFile("/proc/self/uid_map")
	return err != nil || strings.Contains(string(ids), "4294967295")
}

// explainPinning adds the likely cause to the error of a call that pins memory.
func explainPinning(err error) error {
	var limit unix.Rlimit
	switch {
	case err == unix.EFAULT:
		return fmt.Errorf("%w; memory that is read-only, or mapped from a file on disk, cannot be pinned for writing", err)
	case err != unix.ENOMEM && err != unix.EPERM:
	case unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit) == nil && limit.Cur != unix.RLIM_INFINITY && !mayLockAnyAmount():
		return fmt.Errorf("this process may lock %d KiB: %w", limit.Cur>>10, ErrMemlock)
	}
	return err
}
