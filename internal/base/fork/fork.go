// Package fork marks the descriptors that a forked child must not keep. A program that loads libserry.so.0 may fork, as torch's DataLoader
// does. While the child holds our sockets, peers do not see them close, and their ports stay in use. The library therefore closes all
// marked descriptors in the child (bindings/c/guest.c). In a Go program, which cannot fork, marks have no effect. The package also provides
// random numbers that differ between forked children.
package fork

import (
	"net"
	"syscall"
)

// Control marks a new socket. It is meant for the field Control of a net.Dialer or net.ListenConfig.
func Control(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) { Mark(int(fd)) })
}

// Accepted marks the socket of an accepted connection.
func Accepted(c net.Conn) {
	if s, ok := c.(syscall.Conn); ok {
		if raw, err := s.SyscallConn(); err == nil {
			_ = Control("", "", raw)
		}
	}
}
