//go:build !linux

package rma

import (
	"io"

	"golang.org/x/sys/unix"
)

type vector struct{}

func (c *socketCall) send(fd uintptr) {
	c.n, c.err = unix.SendmsgBuffers(int(fd), c.v, nil, nil, unix.MSG_DONTWAIT)
}

func (c *socketCall) recv(fd uintptr) {
	c.n, _, _, _, c.err = unix.RecvmsgBuffers(int(fd), c.v, nil, unix.MSG_DONTWAIT)
	if c.n == 0 && c.err == nil {
		c.err = io.EOF
	}
}

func isReadable(fd uintptr) bool   { return isReady(fd, unix.POLLIN) }
func pollWritable(fd uintptr) bool { return isReady(fd, unix.POLLOUT) }

func isReady(fd uintptr, events int16) bool {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: events}}, 0)
	return n > 0 || err != nil
}
