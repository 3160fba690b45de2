package mesh

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"net"
	"time"

	"github.com/serry-project/serry/device/tcp"
)

// A link changes its number of streams as it replaces a lost connection. Who wants more dials them while the old connection still
// works, each with a handshake of its own (forStream), and the other side parks them. The ready message of a forAgain then names
// them by their IDs. So a lost connection comes back with one stream, and as soon as ever.

// manyPeers on other hosts are flows enough.
const maxStripedPeers = 16

// review looks whether a link should move to a rail, or have another number of streams.
func (l *loop) tuneLink(p *Peer) {
	if p.useShm || p.redialing || p.cancelDial.Load() != nil || p.rail.conn.Load() != nil || l.tryRail(p) {
		return
	}
	if l.m.cfg.Streams == 0 && (p.route.Local || len(l.remotePeers) > maxStripedPeers) {
		return
	}
	have := p.base.Streams()
	n, why := p.streams.Observe(p.polledConn, have, p.base.Delivered(), l.heartbeat.now)
	if n == 0 {
		return
	}
	l.m.log.Info("mesh: streams", "peer", p.name, "want", n, "why", why)
	if n == have {
		return
	}
	l.restripe(p, n)
}

// restripeDelay is how long the side with the higher nonce lets the other go first. Both sides of a busy link want more streams
// at the same moment, and if both dial, each may give way to the other.
const restripeDelay = 100 * time.Millisecond

// restripe begins the change to n streams.
func (l *loop) restripe(p *Peer, n int) {
	l.replace(p, func(ctx context.Context) {
		if bytes.Compare(l.m.nonce[:], p.nonce[:]) > 0 {
			select {
			case <-time.After(restripeDelay):
			case <-ctx.Done():
			}
		}
		if p.base.Streams() != n {
			if err := l.m.restripe(ctx, p, n); err != nil {
				l.m.log.Info("mesh: keeping the number of TCP streams", "peer", p.name, "why", err)
			}
		}
	})
}

// replace has another goroutine dial a better connection for a link that has one. ctx ends if that one is lost.
func (l *loop) replace(p *Peer, dial func(ctx context.Context)) {
	ctx, cancel := context.WithTimeout(l.m.ctx, handshakeTime-2*redialTime) // the first stream is still parked when the last names it
	p.cancelDial.Store(&cancel)
	l.m.spawn(func() {
		defer cancel()
		dial(ctx)
		l.do(func() {
			if p.cancelDial.Store(nil); p.base.Down() != nil {
				l.onDisconnect(p)
			}
		})
	})
}

// cancelRestripe is for when the connection that was to be replaced is gone.
func (p *Peer) cancelReplacement() {
	if cancel := p.cancelDial.Load(); cancel != nil {
		(*cancel)()
	}
}

// restripe replaces the connection by one of n streams. Until the last handshake it is in no redial's way, and ends with ctx. That
// one gives the old connection up: it is a redial, with the time of one.
func (m *Mesh) restripe(ctx context.Context, p *Peer, n int) error {
	m.mu.Lock()
	theirs := len(p.parked) > 0
	m.mu.Unlock()
	if theirs { // the peer was first
		return errBusy
	}
	var more []*handshake
	defer func() { closeHandshakes(more) }()
	for range n - 1 {
		t, err := m.dialStream(ctx, p)
		if err != nil {
			return err
		}
		more = append(more, t)
	}
	c, err := m.dialTCP(ctx, p.address)
	if err != nil {
		return err
	}
	if ctx.Err() != nil || !m.tryBeginDial(p.nonce) {
		c.Close()
		return cmp.Or(ctx.Err(), errBusy)
	}
	defer m.loop.do(func() { m.endDial(p.nonce) }) // when it is attached, or a redial would replace it
	last, cancel := context.WithTimeout(m.ctx, redialTime)
	defer cancel()
	_, err = m.runDialler(last, c, p.address, forResume, p, nil, noWatcher, "", more...)
	return err
}

// dialStream makes a connection that the peer has parked.
func (m *Mesh) dialStream(ctx context.Context, p *Peer) (*handshake, error) {
	c, err := m.dialTCP(ctx, p.address)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { c.Close() })()
	t, err := m.openHandshake(m.ctx, c, forStream, p.nonce)
	if err == nil {
		_, _, err = t.exchangeReady(true, noLink)
	}
	if err != nil {
		c.Close()
		return nil, cmp.Or(ctx.Err(), err)
	}
	return t, nil
}

// expects says that the next connection may be on its way.
func (m *Mesh) handshakePending(p *Peer) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(p.parked) > 0 || p.handshakes > 0
}

// hangUp closes connections, unless they were handed on.
func closeHandshakes(ts []*handshake) {
	for _, t := range ts {
		t.Conn.Close()
	}
}

var errOneStream = refused("it is set to one stream")

// park keeps a proved connection for the forAgain that follows.
func (m *Mesh) park(t *handshake) error {
	id := t.ID
	m.mu.Lock()
	p := m.peers[t.addr.Nonce]
	ok := p != nil && !p.useShm && len(p.parked) < 2*tcp.MaxStreams && p.parked[id] == nil
	if ok {
		p.parked[id] = t
	}
	m.mu.Unlock()
	if !ok {
		return t.refuse(errBusy)
	}
	m.spawn(func() {
		select {
		case <-time.After(handshakeTime):
		case <-m.ctx.Done():
		}
		left, _ := m.unpark(p, [][32]byte{id})
		closeHandshakes(left)
	})
	_, _, err := t.exchangeReady(false, noLink)
	if err == nil {
		err = m.ctx.Err()
	}
	return err
}

// unpark returns those that are there also with an error.
func (m *Mesh) unpark(p *Peer, ids [][32]byte) (ts []*handshake, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		t := p.parked[id]
		if t == nil {
			return ts, fmt.Errorf("mesh: %s names a stream that it has not dialled, or too long ago", p.name)
		}
		delete(p.parked, id)
		ts = append(ts, t)
	}
	return ts, nil
}

// sockets turns the streams of a connection into tuned descriptors.
func detachSockets(ts []*handshake) (fds []int, route tcp.Route, _ error) {
	for _, t := range ts {
		_, isTCP := t.Conn.(*net.TCPConn)
		fd, err := detachFd(t.Conn)
		if err != nil {
			closeAll(fds)
			return nil, route, err
		}
		if fds = append(fds, fd); isTCP {
			route = tcp.Tune(fd)
		}
	}
	return fds, route, nil
}

func closeAll(fds []int) {
	for _, fd := range fds {
		closeFd(fd)
	}
}
