package mesh

import (
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// railConn is the connection of a link that is on a rail: an RDMA pipe for the frames, and the TCP socket of its handshake. The socket
// carries a byte with each heartbeat, so a failed rail does not make the peer silent. When the socket closes, the connection ends; the
// adapter would notice that only after a timeout. mu guards sock.
type railConn struct {
	*rdmapipe.Pipe
	closing *sync.WaitGroup

	mu   sync.Mutex
	sock int // -1 after Close
}

// withSocket calls fn unless the connection is closed, and reports whether it has.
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
	c.withSocket(func(sock int) { _ = unix.Send(sock, heartbeatByte, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL) }) // readSocket notices an error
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

// CloseWrite implements stream.Pipe. It does nothing while messages are under way, which the end of the socket would overtake, so
// its caller repeats it.
func (c *railConn) CloseWrite() {
	if done, err := c.Flushed(); done || err != nil {
		c.withSocket(func(sock int) { _ = unix.Shutdown(sock, unix.SHUT_WR) })
	}
}

// Close implements stream.Pipe. It is called on the loop, so another goroutine destroys the queue pair.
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

// checkRails runs with each round of heartbeats. A send may stand still for half of the heartbeat limit, and at least for the
// adapter's default timeout, before the link leaves its rail.
func (l *loop) checkRails() {
	if len(l.hubs.all()) == 0 {
		return
	}
	cfg := &l.m.cfg
	patience := int(max(cfg.HeartbeatLimit/2, minRailStall) / cfg.HeartbeatEvery)
	for _, p := range l.byID {
		c := p.rail.conn.Load()
		if c == nil {
			continue
		}
		if p.link == p.base { // a wrapped link decides which heartbeats arrive
			c.sendHeartbeat()
		}
		if c.Check(patience) {
			p.requestPoll()
		}
	}
}
