// Package fork marks the descriptors that a forked child must not keep. A program that loads libserry.so.0 may fork (a loader of
// data does): as long as the child had our sockets too, peers would wait for their end in vain, and a port would stay taken.
// What is marked the library closes in the child (bindings/c/guest.c). In a Go program, which cannot fork, marks mean nothing.
// The package also has the random numbers that such children do not share.
package fork

import (
	"net"
	"syscall"
)

// Control marks a socket as it is made: it is that of a net.Dialer or net.ListenConfig.
func Control(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) { Mark(int(fd)) })
}

// Accepted marks the socket of a connection that a listener gave.
func Accepted(c net.Conn) {
	if s, ok := c.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil {
			_ = Control("", "", raw)
		}
	}
}
