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

// A link changes its number of TCP streams in the same way as it replaces a lost connection. One side dials the additional streams while
// the old connection still works, each with its own handshake (forStream), and the other side keeps (parks) them. The ready message of a
// forResume then lists their IDs. A lost connection comes back with a single stream, so striping does not delay recovery.

// maxStripedPeers limits the default use of several streams per link. A process with more peers on other hosts already has enough TCP flows
// to fill its network, so each link keeps a single stream.
const maxStripedPeers = 16

// tuneLink checks whether a link should move to a rail or change its number of streams, and starts that change.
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

// restripeDelay is how long the side with the higher nonce waits before it dials more streams. Both sides of a busy link want them at the
// same moment, and if both dialled at once, each might give way to the other.
const restripeDelay = 100 * time.Millisecond

// restripe starts to replace a link's connection with one of n streams.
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

// parkTime is how long an additional stream waits for the handshake that adds it to a link. It does not follow the
// heartbeat limit, which may differ between the two sides.
const parkTime = 5 * time.Second

// replace runs dial on another goroutine, to replace a working connection with a better one. ctx ends if the old connection is lost.
func (l *loop) replace(p *Peer, dial func(ctx context.Context)) {
	ctx, cancel := context.WithTimeout(l.m.ctx, parkTime-2*redialTime) // finish before the peer discards the first stream that it has parked
	p.cancelDial.Store(&cancel)
	l.m.spawn(func() {
		defer cancel()
		dial(ctx)
		l.do(func() {
			p.cancelDial.Store(nil)
			if p.base.Down() != nil {
				l.onDisconnect(p)
			}
		})
	})
}

// cancelReplacement cancels the dial that replace has started, if any. It is called when the old connection is gone.
func (p *Peer) cancelReplacement() {
	if cancel := p.cancelDial.Load(); cancel != nil {
		(*cancel)()
	}
}

// restripe replaces the connection with one of n streams. Until the last handshake, the old connection still works: a redial may take over,
// and ctx may cancel it. The last handshake drops the old connection, so it counts as a redial and has a redial's timeout.
func (m *Mesh) restripe(ctx context.Context, p *Peer, n int) error {
	m.mu.Lock()
	theirs := len(p.parked) > 0
	m.mu.Unlock()
	if theirs { // the peer has started to dial first, so let it proceed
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
	defer m.loop.do(func() { m.endDial(p.nonce) }) // end the dial only after the loop has attached the connection, or a redial would replace it
	last, cancel := context.WithTimeout(m.ctx, redialTime)
	defer cancel()
	_, err = m.runDialler(last, c, p.address, forResume, p, nil, noWatcher, "", more...)
	return err
}

// dialStream dials an additional stream, and returns when the peer has parked it.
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

// handshakePending reports whether a new connection for p may be about to arrive.
func (m *Mesh) handshakePending(p *Peer) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(p.parked) > 0 || p.handshakes > 0
}

// closeHandshakes closes the connections of ts. This does not affect sockets that were passed to the loop, which has duplicates.
func closeHandshakes(ts []*handshake) {
	for _, t := range ts {
		t.Conn.Close()
	}
}

var errOneStream = refused("it is set to one stream")

// park keeps an authenticated connection for the forResume that follows, for at most parkTime.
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
		case <-time.After(parkTime):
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

// unpark removes and returns the parked streams with these IDs. If one is missing, it returns an error and those removed so far.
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

// detachSockets returns the descriptors of a connection's streams, and tunes those that are TCP.
func detachSockets(ts []*handshake) (fds []int, route tcp.Route, _ error) {
	for _, t := range ts {
		_, isTCP := t.Conn.(*net.TCPConn)
		fd, err := detachFd(t.Conn)
		if err != nil {
			closeAll(fds)
			return nil, route, err
		}
		fds = append(fds, fd)
		if isTCP {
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
