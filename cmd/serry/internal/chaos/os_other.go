//go:build !linux

package chaos

import (
	"errors"
	"os"
	"syscall"
	"time"
)

var errNoSocket = errors.New("chaos: connection faults need Linux")

func breakSocket(n int, garble bool) error { return errNoSocket }

func stopHere() { _ = syscall.Kill(os.Getpid(), syscall.SIGSTOP) }

func pin(int) {}

func nap(d time.Duration) { time.Sleep(d) }
