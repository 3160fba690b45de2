package rma

import (
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A peer lane takes a readable socket for a revocation, and the Go runtime preempts threads with signals.
func TestSignalsMakeNoSocketReadable(t *testing.T) {
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	defer unix.Close(pair[0])
	defer unix.Close(pair[1])
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var done atomic.Bool
	go func(thread int) {
		defer done.Store(true)
		for range 20_000 {
			_ = unix.Tgkill(unix.Getpid(), thread, unix.SIGURG)
		}
	}(unix.Gettid())
	wrong := 0
	for !done.Load() {
		if isReadable(uintptr(pair[0])) {
			wrong++
		}
	}
	require.Zero(t, wrong)
}
