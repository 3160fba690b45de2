package mesh

import (
	"bytes"
	"context"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// A lifeline is a second TCP connection to a peer on another host, through the same listener. It is idle while bytes arrive on the link.
// When they stop, each heartbeat sends a ping on it, which the peer's loop answers. A ping thus shows that the peer is alive even while the
// link's data is delayed or being retransmitted. A lifeline has no state, so if it falls silent too, it is simply replaced.
const (
	lifelinePing    = 1 + iota
	lifelineStalled // a ping that also reports that the receiver's data is not reaching the sender
	lifelinePong
)

// lifelines holds the newest lifeline that each side has dialled, so the two sides need not agree on one. The loop owns it.
type lifelines struct {
	conns   [2]*net.TCPConn // one lifeline that the peer has dialled, and one that this process has dialled; nil: none
	retryAt time.Duration   // the earliest time of the next dial, as long as the link itself is healthy
}

func (s *lifelines) none() bool { return s.conns == [2]*net.TCPConn{} }

// send writes a byte to the lifelines without blocking. It ignores errors, which the connection's reader notices.
func (s *lifelines) send(b byte) {
	for _, c := range s.conns {
		if c == nil {
			continue
		}
		raw, err := c.SyscallConn()
		if err != nil {
			continue
		}
		_ = raw.Control(func(fd uintptr) { _ = unix.Send(int(fd), []byte{b}, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL) })
	}
}

func (s *lifelines) replace(i int, c *net.TCPConn) {
	if old := s.conns[i]; old != nil {
		_ = old.Close()
	}
	s.conns[i] = c
}

func (s *lifelines) close() {
	for i := range s.conns {
		s.replace(i, nil)
	}
}

// maintainLifeline pings p if its link is quiet, and dials a lifeline if one is needed. It runs with each round of heartbeats.
func (l *loop) maintainLifeline(p *Peer, now time.Duration) {
	cfg, s := &l.m.cfg, &p.lifelines
	// with Config.Wrap, the wrapper must control which heartbeats arrive, so a lifeline must not bypass it
	if p.link != p.base || p.base.Err() != nil || p.mute(now) {
		s.close()
		return
	}
	quiet := now-p.data > 5*p.beats.in/2 || p.periods > 0
	switch {
	case p.starved():
		s.send(lifelineStalled)
	case quiet:
		s.send(lifelinePing)
	}
	// TCP repeats a lost SYN only after a second, which is too late if the peer is about to count as silent. In that case, each round of
	// heartbeats starts a new attempt.
	urgent := quiet && now-p.heard > cfg.HeartbeatLimit*2/5
	if urgent || s.none() && (quiet || p.dialer.Load()) && now >= s.retryAt {
		s.retryAt = now + cfg.HeartbeatLimit
		address := *p.address
		l.m.spawn(func() { l.m.dialLifeline(p, &address) })
	}
}

func (m *Mesh) dialLifeline(p *Peer, address *Address) {
	ctx, cancel := context.WithTimeout(m.ctx, m.cfg.HeartbeatLimit)
	defer cancel()
	c, err := m.dialTCP(ctx, address)
	if err != nil {
		return
	}
	defer c.Close()
	t, err := m.openHandshake(ctx, c, forLifeline, p.nonce)
	if err == nil {
		_, _, err = t.exchangeReady(true, noLink)
	}
	if err == nil {
		m.readLifeline(p, c, 1)
	} else if isForgotten(err) { // the peer has evicted this process, but the link may not have closed yet; a redial fetches the reason
		m.loop.do(func() { m.loop.reconnect(p) })
	}
}

func (m *Mesh) acceptLifeline(t *handshake) error {
	p := m.Peer(t.addr.Nonce)
	if p == nil {
		return t.drainAndRefuse(errUnknown)
	}
	_, _, err := t.exchangeReady(false, noLink)
	if err == nil {
		m.readLifeline(p, t.Conn, 0)
	}
	return err
}

// readLifeline makes conn the lifeline at index i, and passes what arrives to the loop until the connection ends.
func (m *Mesh) readLifeline(p *Peer, conn net.Conn, i int) {
	c, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}
	defer context.AfterFunc(m.ctx, func() { _ = c.Close() })()
	_ = c.SetDeadline(time.Time{})
	l := m.loop
	l.do(func() {
		if p.ended.Load() || p.mem != nil || !p.started {
			_ = c.Close()
			return
		}
		p.lifelines.replace(i, c)
		p.lifelines.send(lifelinePing)
	})
	defer l.do(func() {
		if p.lifelines.conns[i] == c {
			p.lifelines.conns[i] = nil
		}
	})
	var b [64]byte
	for {
		n, err := c.Read(b[:])
		if err != nil {
			return
		}
		accused := bytes.IndexByte(b[:n], lifelineStalled) >= 0
		ping := accused || bytes.IndexByte(b[:n], lifelinePing) >= 0
		l.do(func() {
			if p.lifelines.conns[i] != c {
				return
			}
			if ping {
				p.lifelines.send(lifelinePong)
			}
			p.onLifeline(l.heartbeat.now, accused)
			l.heartbeat.clearSilent(l, p)
		})
	}
}
