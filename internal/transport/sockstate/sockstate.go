// Package sockstate asks the kernel about a connection, without reading from it or writing to it.
package sockstate

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// Probe examines one connection, for one goroutine at a time, and reports nothing if it has no
// socket.
type Probe struct {
	raw          syscall.RawConn
	poll, sample func(fd uintptr)
	hungUp       bool
	last         counters
}

// counters is the state of a TCP socket.
type counters struct {
	acked, received uint64
	backlog         bool // some bytes are not acknowledged yet
}

// New returns a probe of the socket under c, which may be a TLS connection.
func New(c net.Conn) *Probe {
	p := &Probe{}
	if wrapper, ok := c.(interface{ NetConn() net.Conn }); ok {
		c = wrapper.NetConn()
	}
	if s, ok := c.(syscall.Conn); ok {
		p.raw, _ = s.SyscallConn() // fails only for a nil connection
	}
	p.poll = func(fd uintptr) { p.hungUp = hungUp(fd) }
	p.sample = func(fd uintptr) { p.last = countersOf(fd) }
	return p
}

// HungUp reports whether either side has closed or reset the connection. A read does not tell
// that until it has returned all the bytes that arrived before. HungUp does not allocate.
func (p *Probe) HungUp() bool {
	return p.raw != nil && (p.raw.Control(p.poll) != nil || p.hungUp)
}

// Progress reports what has happened on a TCP connection since the last call. sending means that
// the peer's host has acknowledged a part of a backlog. An acknowledgement without a backlog does
// not count, because the kernel of a stopped process sends those too.
func (p *Probe) Progress() (sending, receiving bool) {
	before := p.last
	if p.raw == nil || p.raw.Control(p.sample) != nil {
		return false, false
	}
	sending = before.backlog && p.last.backlog && p.last.acked != before.acked
	return sending, p.last.received != before.received
}

func hungUp(fd uintptr) bool {
	fds := [1]unix.PollFd{{Fd: int32(fd), Events: hangUpEvents}}
	for {
		n, err := unix.Poll(fds[:], 0)
		if err != unix.EINTR {
			return n > 0
		}
	}
}
