package rma

import (
	"errors"
	"fmt"
	"net"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/fork"
)

// sendFile passes a descriptor over a Unix socket, with one byte.
func sendFile(c *net.UnixConn, fd int) error {
	_, _, err := c.WriteMsgUnix([]byte{0}, unix.UnixRights(fd), nil)
	return err
}

// receiveSegment maps, read-only, the descriptor that sendFile passed.
func receiveSegment(c *net.UnixConn, size int) (*host.Segment, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}
	var fds []int
	var recvErr error
	if err := raw.Read(func(fd uintptr) bool {
		_, fds, recvErr = host.RecvFds(int(fd), make([]byte, 1))
		return !errors.Is(recvErr, unix.EAGAIN)
	}); err != nil || recvErr != nil {
		return nil, errors.Join(err, recvErr)
	}
	if len(fds) != 1 {
		for _, fd := range fds {
			_ = unix.Close(fd)
		}
		return nil, fmt.Errorf("%w: %d descriptors instead of one", errCorrupt, len(fds))
	}
	s, err := host.OpenSegment(fds[0], size, false)
	if err == nil {
		s.Keep()
	}
	return s, err
}

// reopenReadOnly returns a new descriptor of a file that cannot be mapped writable, and the file's size.
func reopenReadOnly(fd int) (copied int, size int64, err error) {
	if copied, err = unix.Open("/proc/self/fd/"+strconv.Itoa(fd), unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return -1, 0, err
	}
	fork.Mark(copied)
	var st unix.Stat_t
	if err := unix.Fstat(copied, &st); err != nil {
		_ = unix.Close(copied)
		return -1, 0, err
	}
	return copied, st.Size, nil
}

// peerProcess returns the pid of the process at the other end, in this pid namespace, or 0.
func peerProcess(c *net.UnixConn) (pid int) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { pid, _, _ = host.PeerCred(int(fd)) })
	}
	return pid
}

// mapAgain maps a file of this process read-only.
func mapAgain(fd int) (*host.Segment, error) {
	copied, size, err := reopenReadOnly(fd)
	if err != nil {
		return nil, err
	}
	s, err := host.OpenSegment(copied, int(size), false)
	if err == nil {
		s.Keep()
	}
	return s, err
}
