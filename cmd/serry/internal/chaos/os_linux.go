package chaos

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// errNoSocket means that the process has no TCP connection to break.
var errNoSocket = errors.New("chaos: this rank has no TCP connection")

// breakSocket shuts down the nth of this process's TCP connections, or with garble writes an invalid frame into it.
func breakSocket(n int, garble bool) error {
	entries, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		return err
	}
	var fds []int
	for _, e := range entries {
		fd, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		if _, err := unix.Getpeername(fd); err != nil {
			continue
		}
		if sa, err := unix.Getsockname(fd); err == nil {
			switch sa.(type) {
			case *unix.SockaddrInet4, *unix.SockaddrInet6:
				fds = append(fds, fd)
			}
		}
	}
	if len(fds) == 0 {
		return errNoSocket
	}
	slices.Sort(fds)
	fd := fds[n%len(fds)]
	if garble {
		_, err = unix.Write(fd, []byte("this is no frame, and fits nowhere in one"))
	} else {
		err = unix.Shutdown(fd, unix.SHUT_RDWR)
	}
	if err != nil {
		return fmt.Errorf("chaos: connection %d of %d: %w", n%len(fds), len(fds), err)
	}
	return nil
}

// stopHere stops the process, and this thread first. With kill(2), another thread may take the signal while this one runs past the fault
// point.
func stopHere() {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	_ = unix.Tgkill(os.Getpid(), unix.Gettid(), unix.SIGSTOP)
}

// pin binds this thread to the nth core that it may use.
func pin(n int) {
	var may, set unix.CPUSet
	if unix.SchedGetaffinity(0, &may) != nil {
		return
	}
	for core := range len(may) * 64 {
		if may.IsSet(core) {
			n--
			if n < 0 {
				set.Set(core)
				break
			}
		}
	}
	_ = unix.SchedSetaffinity(0, &set)
}

// nap sleeps in the kernel, without Go's timers.
func nap(d time.Duration) {
	t := unix.NsecToTimespec(int64(d))
	_ = unix.Nanosleep(&t, nil)
}
