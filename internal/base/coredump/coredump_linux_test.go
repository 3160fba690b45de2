package coredump

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestPollingAllocatesNothing(t *testing.T) {
	pidfd, err := unix.PidfdOpen(os.Getpid(), 0)
	if err != nil {
		t.Skip("this kernel has no pidfd")
	}
	defer unix.Close(pidfd)
	var r Reader
	require.Equal(t, os.Getpid(), r.PidOf(pidfd))
	require.False(t, r.InProgress(os.Getpid()))
	require.Contains(t, string(r.buf), "\nCoreDumping:\t0")
	require.Zero(t, testing.AllocsPerRun(100, func() { r.InProgress(r.PidOf(pidfd)) }))
}

func TestWhatCannotBeSeenDoesNotDump(t *testing.T) {
	var r Reader
	require.Zero(t, r.PidOf(1<<30))
	require.False(t, r.InProgress(1<<30))
}
