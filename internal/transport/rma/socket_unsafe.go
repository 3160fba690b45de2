//go:build linux

package rma

import (
	"io"
	"unsafe"

	"golang.org/x/sys/unix"
)

// vector has room for the entries of a slice, a header and a trailer.
type vector [maxEntries + 2]unix.Iovec

// rawLimit is the most bytes that are moved with a raw system call, which Go's scheduler does not see. It covers a whole step, because the
// scheduler would otherwise hand the P to another thread during each step.
const rawLimit = stepBytes + 2*receiveBuffer

func (c *socketCall) send(fd uintptr) { c.move(unix.SYS_SENDMSG, fd, unix.MSG_NOSIGNAL) }

func (c *socketCall) recv(fd uintptr) {
	c.move(unix.SYS_RECVMSG, fd, 0)
	if c.n == 0 && c.err == nil {
		c.err = io.EOF
	}
}

func (c *socketCall) move(call, fd, flags uintptr) {
	total := 0
	for i, b := range c.v {
		c.iov[i].Base = unsafe.SliceData(b)
		c.iov[i].SetLen(len(b))
		total += len(b)
	}
	msg := unix.Msghdr{Iov: &c.iov[0]}
	msg.SetIovlen(len(c.v))
	var n uintptr
	var errno unix.Errno
	if total <= rawLimit {
		n, _, errno = unix.RawSyscall(call, fd, uintptr(unsafe.Pointer(&msg)), flags|unix.MSG_DONTWAIT)
	} else {
		n, _, errno = unix.Syscall(call, fd, uintptr(unsafe.Pointer(&msg)), flags|unix.MSG_DONTWAIT)
	}
	clear(c.iov[:len(c.v)])
	c.n, c.err = int(n), nil
	if errno != 0 {
		c.n, c.err = 0, errno
	}
}

func isReadable(fd uintptr) bool   { return isReady(fd, unix.POLLIN) }
func pollWritable(fd uintptr) bool { return isReady(fd, unix.POLLOUT) }

func isReady(fd uintptr, events int16) bool {
	p, now := unix.PollFd{Fd: int32(fd), Events: events}, unix.Timespec{}
	for {
		n, _, errno := unix.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&p)), 1, uintptr(unsafe.Pointer(&now)), 0, 0, 0)
		if errno != unix.EINTR { // a signal interrupts even a poll that does not wait
			return n > 0 || errno != 0
		}
	}
}
