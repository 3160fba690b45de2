package rma

import (
	"net"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/tcp"
	"github.com/serry-project/serry/internal/base/race"
)

// pipe is a byte stream whose data calls never block, so that they can run under a lock. Each direction is for one goroutine at a time.
type pipe interface {
	// trySend sends a prefix of v and returns its size, or 0 if the caller must wait.
	trySend(v [][]byte) (int, error)
	// tryRecv fills a prefix of v and returns its size, or 0 if the caller must wait.
	tryRecv(v [][]byte) (int, error)
	// waitSend blocks until trySend may take more.
	waitSend() error
	// flush blocks until the bytes that trySend has accepted are written to the connection.
	flush() error
	// waitRecv blocks until tryRecv may return more, and returns at once if it already can. It may busy-poll for up to spin first.
	waitRecv(spin time.Duration) error
	// close ends all waits, and discards unsent bytes. It may be called from any goroutine, more than once.
	close()
	// free releases the pipe's memory. It is called after close, once all other calls have returned.
	free()
}

// transmitted tells the race detector that a message orders its sender before its receiver, as package syscall does. That matters
// where both are in one process.
func transmitted() {
	if race.Enabled {
		transmissions.Add(1)
	}
}

var transmissions atomic.Uint64

// newPipe returns a pipe that sends its bytes through c itself, unlike a ringPipe.
func newPipe(c net.Conn) (pipe, error) {
	s, ok := c.(syscall.Conn)
	if !ok {
		return &bufferedPipe{conn: c}, nil
	}
	raw, err := s.SyscallConn()
	if err != nil {
		return nil, err
	}
	p := &socketPipe{conn: c, raw: raw}
	p.out.run, p.in.run, p.readable, p.writable = p.out.send, p.in.recv, p.pollReadable, pollWritable
	if _, ok := c.(*net.TCPConn); ok {
		err = raw.Control(func(fd uintptr) { tcp.Tune(int(fd)) })
	}
	return p, err
}

// socketPipe moves bytes directly between user memory and a socket. Its callbacks are bound once, so that calls allocate nothing.
type socketPipe struct {
	conn    net.Conn
	raw     syscall.RawConn
	out, in socketCall

	spin               time.Duration
	readable, writable func(fd uintptr) bool
}

// socketCall holds the arguments and results of one system call.
type socketCall struct {
	run func(fd uintptr)
	v   [][]byte
	n   int
	err error
	iov vector
}

func (p *socketPipe) call(c *socketCall, v [][]byte) (int, error) {
	c.v = v
	transmitted()
	defer transmitted()
	if err := p.raw.Control(c.run); err != nil {
		return 0, err
	}
	if c.err == syscall.EAGAIN || c.err == syscall.EINTR {
		return 0, nil
	}
	return c.n, c.err
}

func (p *socketPipe) trySend(v [][]byte) (int, error) { return p.call(&p.out, v) }
func (p *socketPipe) tryRecv(v [][]byte) (int, error) { return p.call(&p.in, v) }
func (p *socketPipe) waitSend() error                 { return p.raw.Write(p.writable) }
func (p *socketPipe) flush() error                    { return nil }
func (p *socketPipe) close()                          { abort(p.conn) }
func (p *socketPipe) free()                           {}

func (p *socketPipe) waitRecv(spin time.Duration) error {
	p.spin = spin
	return p.raw.Read(p.readable)
}

// pollReadable polls the socket for up to p.spin. It checks at least once, because Go's poller is edge-triggered and reports only later
// data.
func (p *socketPipe) pollReadable(fd uintptr) bool {
	until := host.Nanotime() + int64(p.spin)
	for p.spin = 0; !isReadable(fd); host.SchedYield() {
		if host.Nanotime() >= until {
			return false
		}
	}
	return true
}

// bufferedPipe adapts a connection that has only blocking calls, such as TLS. Those calls access only the pipe's own buffers, never user
// memory.
type bufferedPipe struct {
	conn    net.Conn
	out     []byte
	in, buf []byte // in is the unread part of buf
}

const bufferedBytes = 64 << 10

func (p *bufferedPipe) trySend(v [][]byte) (int, error) {
	before := len(p.out)
	for _, b := range v {
		p.out = append(p.out, b[:min(len(b), bufferedBytes-len(p.out))]...)
	}
	return len(p.out) - before, nil
}

func (p *bufferedPipe) tryRecv(v [][]byte) (n int, _ error) {
	for _, b := range v {
		k := copy(b, p.in)
		p.in, n = p.in[k:], n+k
	}
	return n, nil
}

func (p *bufferedPipe) waitSend() error { return p.flush() }

func (p *bufferedPipe) flush() error {
	_, err := p.conn.Write(p.out)
	p.out = p.out[:0]
	return err
}

func (p *bufferedPipe) waitRecv(time.Duration) error {
	if len(p.in) > 0 {
		return nil
	}
	if p.buf == nil {
		p.buf = make([]byte, bufferedBytes)
	}
	n, err := p.conn.Read(p.buf)
	p.in = p.buf[:n]
	if n > 0 {
		return nil
	}
	return err
}

func (p *bufferedPipe) close() { abort(p.conn) }
func (p *bufferedPipe) free()  {}

// abort closes a connection and discards what it has not sent. It bypasses TLS, whose Close would wait for a peer that does not read.
func abort(c net.Conn) {
	if wrapper, ok := c.(interface{ NetConn() net.Conn }); ok {
		c = wrapper.NetConn()
	}
	if t, ok := c.(*net.TCPConn); ok {
		_ = t.SetLinger(0)
	}
	_ = c.Close()
}
