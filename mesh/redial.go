package mesh

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"
)

// redialTime is the timeout of one attempt to reconnect. It is short, because after an outage a fresh attempt succeeds sooner than one that
// TCP is backing off. The timeout doubles if a peer accepts the connection but is slow in the handshake, since such a peer could otherwise
// never be reached.
const redialTime = time.Second

// redialEvery is the longest time between two attempts to connect.
const redialEvery = 250 * time.Millisecond

// refusedTime is how long a redial keeps trying although the peer refuses. If the peer says that it has forgotten this process, the
// redial ends at once.
const refusedTime = 3 * time.Second

// redial restores a lost connection, after an initial delay of first. It returns when either side has reconnected, the peer has ended, or
// the link is permanently lost.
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
				limit = min(2*limit, m.handshakeTime())
			}
		} else {
			limit = redialTime
		}
		if err == nil {
			// The loop attaches the new connection next. If that breaks again, the loop starts another redial.
			return
		}
		var r *RefusedError
		if errors.As(err, &r) && p.refusalIsFinal(r, time.Since(start)) || p.mem != nil && errors.Is(err, syscall.ECONNREFUSED) {
			lost = err
			return
		}
	}
}

// refusalIsFinal reports whether a refusal ends a redial that has run for elapsed.
//
// A peer that does not know the link, and has never sent on it, has missed the end of the first handshake. It may take any time to dial
// again, and must then find the link open: a joiner would otherwise never be admitted.
func (p *Peer) refusalIsFinal(r *RefusedError, elapsed time.Duration) bool {
	if received, _ := p.base.Bytes(); r.unsure && received == 0 {
		return false
	}
	return r.forgot && !r.unsure || elapsed > refusedTime
}

// reopenSocket opens a socket to a peer. TCP repeats a lost SYN only after a second, so it starts further attempts meanwhile.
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

// relink runs the handshake that resumes a link on c, and takes ownership of c. If the link has reconnected by other means meanwhile, it
// just closes c.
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

// tryBeginDial reserves the dial of a peer until endDial. It returns false if another goroutine is dialling.
func (m *Mesh) tryBeginDial(n Nonce) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, other := m.dialing[n]
	if !other {
		m.dialing[n] = time.Now()
	}
	return !other
}
