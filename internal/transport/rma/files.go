package rma

import (
	"errors"
	"fmt"
	"net"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
)

// sendFile passes a descriptor over a Unix socket, with one byte.
func sendFile(c *net.UnixConn, fd int) error {
	_, _, err := c.WriteMsgUnix([]byte{0}, unix.UnixRights(fd), nil)
	return err
}

// receiveFile returns the descriptor that sendFile passed.
func receiveFile(c *net.UnixConn) (int, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return -1, err
	}
	var fds []int
	var recvErr error
	if err := raw.Read(func(fd uintptr) bool {
		_, fds, recvErr = host.RecvFds(int(fd), make([]byte, 1))
		return !errors.Is(recvErr, unix.EAGAIN)
	}); err != nil || recvErr != nil {
		return -1, errors.Join(err, recvErr)
	}
	if len(fds) != 1 {
		for _, fd := range fds {
			_ = unix.Close(fd)
		}
		return -1, fmt.Errorf("%w: %d descriptors instead of one", errCorrupt, len(fds))
	}
	return fds[0], nil
}

// receiveSegment maps, read-only, the descriptor that sendFile passed.
func receiveSegment(c *net.UnixConn, size int) (*host.Segment, error) {
	fd, err := receiveFile(c)
	if err != nil {
		return nil, err
	}
	s, err := host.OpenSegment(fd, size, false)
	if err == nil {
		s.Keep()
	}
	return s, err
}

// duplicate returns a new descriptor of the same file, or noFile.
func duplicate(fd int) int {
	copied, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return noFile
	}
	return copied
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
