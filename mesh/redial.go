package mesh

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"
)

// redialTime is short: across a cut cable a fresh attempt every second is back sooner than one that backs off. A peer that
// accepts the connection and then is slow gets twice as long each time, or it would never be reached.
const redialTime = time.Second

// redialEvery is the longest time between two attempts to connect.
const redialEvery = 250 * time.Millisecond

// refusedTime is how long a peer may refuse without our giving up, unless it says that it has forgotten us: it may have
// missed the end of the first handshake, and be about to dial.
const refusedTime = 3 * time.Second

// redial brings a lost connection back, until it is there, from whichever side, or the peer is over.
func (m *Mesh) redial(p *Peer, first time.Duration) {
	var lost error
	start, limit := time.Now(), redialTime
	defer func() { m.loop.do(func() { m.loop.onRedialDone(p, lost) }) }()
	for wait := first; ; wait = min(max(2*wait, 10*time.Millisecond), redialEvery) {
		select {
		case <-time.After(wait):
		case <-m.ctx.Done():
			return
		}
		if p.ended.Load() || p.base.Down() == nil {
			return
		}
		c, err := m.reopenSocket(p)
		if err == nil {
			began := time.Now()
			err = m.relink(p, c, limit)
			if time.Since(began) >= limit {
				limit = min(2*limit, handshakeTime)
			}
		} else {
			limit = redialTime
		}
		if err == nil {
			// The loop attaches it next; if it fails again, the loop dials again.
			return
		}
		var r *RefusedError
		if errors.As(err, &r) && (r.forgot && !r.unsure || time.Since(start) > refusedTime) || p.mem != nil && errors.Is(err, syscall.ECONNREFUSED) {
			lost = err
			return
		}
	}
}

// connectAgain opens a socket to a peer. TCP repeats a lost SYN only after a second, so it starts further attempts meanwhile.
func (m *Mesh) reopenSocket(p *Peer) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(m.ctx, redialTime)
	defer cancel()
	if p.useShm {
		return m.dialUnix(ctx, p.address)
	}
	type result struct {
		conn net.Conn
		err  error
	}
	first := make(chan result)
	for {
		m.spawn(func() {
			c, err := m.dialTCP(ctx, p.address)
			select {
			case first <- result{c, err}:
			case <-ctx.Done():
				if err == nil {
					c.Close()
				}
			}
		})
		select {
		case r := <-first:
			return r.conn, r.err
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(redialEvery):
		}
	}
}

// relink runs the handshake that gives a link the connection c, which it owns. It does nothing if the link has got another meanwhile.
func (m *Mesh) relink(p *Peer, c net.Conn, limit time.Duration) error {
	if !m.tryBeginDial(p.nonce) {
		c.Close()
		return errBusy
	}
	defer m.endDial(p.nonce)
	if p.ended.Load() || p.base.Down() == nil {
		c.Close()
		return nil
	}
	ctx, cancel := context.WithTimeout(m.ctx, limit)
	defer cancel()
	_, err := m.runDialler(ctx, c, p.address, forResume, p, nil, noWatcher, "")
	return err
}

// reserve makes the dialling of a peer the caller's until end, unless somebody is at it.
func (m *Mesh) tryBeginDial(n Nonce) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, other := m.dialing[n]
	if !other {
		m.dialing[n] = time.Now()
	}
	return !other
}
