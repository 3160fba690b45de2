package mesh

import (
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// railConn is the connection of a link that is on a rail: an RDMA pipe for the frames, and the TCP socket of its handshake. The socket
// carries a byte with each heartbeat, so a failed rail does not make the peer silent. The socket also shows at once when the peer closes
// the connection, which the adapter would notice only after a timeout. mu guards sock.
type railConn struct {
	*rdmapipe.Pipe
	closing *sync.WaitGroup

	mu   sync.Mutex
	sock int // -1 after Close
}

// withSocket calls fn with the socket, unless the connection is closed. It reports whether it called fn.
func (c *railConn) withSocket(fn func(sock int)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sock >= 0 {
		fn(c.sock)
	}
	return c.sock >= 0
}

var heartbeatByte = []byte{0}

func (c *railConn) sendHeartbeat() {
	// ignore errors, since readSocket notices them
	c.withSocket(func(sock int) { _ = unix.Send(sock, heartbeatByte, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL) })
}

// readSocket reads the socket, and reports whether heartbeats have arrived and whether it was closed.
func (c *railConn) readSocket() (heard, ended bool) {
	c.withSocket(func(sock int) {
		var b [256]byte
		n, err := unix.Read(sock, b[:])
		heard, ended = n > 0, n <= 0 && err != unix.EAGAIN && err != unix.EINTR
	})
	return heard, ended
}

// CloseWrite implements stream.Pipe. While messages are still in flight on the rail it does nothing, because the end of the socket would
// overtake them. Its caller must therefore repeat it.
func (c *railConn) CloseWrite() {
	if done, err := c.Flushed(); done || err != nil {
		c.withSocket(func(sock int) { _ = unix.Shutdown(sock, unix.SHUT_WR) })
	}
}

// Close implements stream.Pipe. It runs on the event loop, which must not block, so it leaves destroying the queue pair to another
// goroutine.
func (c *railConn) Close() {
	c.withSocket(func(sock int) {
		closeFd(sock)
		c.sock = -1
		c.closing.Go(func() {
			defer bug.Caught()
			c.Pipe.Close()
		})
	})
}

// readRailSocket handles heartbeats and the end of the stream on the socket of p's rail, if it has one.
func (l *loop) readRailSocket(p *Peer) {
	c := p.rail.conn.Load()
	if c == nil {
		return
	}
	heard, ended := c.readSocket()
	if heard && p.mem == nil && !p.ended.Load() {
		l.heartbeat.onFrame(l, p)
	}
	if ended {
		l.hubs.poll()
		c.End()
	}
}

// onRails returns the number of links that are on a rail.
func (l *loop) onRails() (n int) {
	for _, p := range l.byID {
		if p.rail.conn.Load() != nil {
			n++
		}
	}
	return n
}

const minRailStall = 500 * time.Millisecond

// checkRail moves a link off its rail if a send has made no progress for too long: half of the heartbeat limit, but at least the adapter's
// default timeout. It runs with each round of heartbeats, and reports whether the link is on a rail.
func (l *loop) checkRail(p *Peer) bool {
	c := p.rail.conn.Load()
	if c == nil {
		return false
	}
	if p.link == p.base { // with Config.Wrap, the wrapper must control which heartbeats arrive, so the socket must not bypass it
		c.sendHeartbeat()
	}
	if c.Check(int(max(p.beats.limit/2, minRailStall) / p.beats.out)) {
		p.requestPoll()
	}
	return true
}
