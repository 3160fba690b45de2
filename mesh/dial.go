package mesh

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// connectTime is how long the peer's kernel may take to accept a connection. A fresh attempt then succeeds sooner than
// one that TCP is backing off.
const connectTime = 5 * time.Second

// dial makes the first connection to a process, and returns its Peer. It tries shared memory first if the process is on this host.
//
// The caller's context limits only the opening of a socket. Once one is open, dial calls accepted. The handshake has its
// own time limit: an interrupted one could leave only one side linked, and a slow peer would have to do its part again.
func (m *Mesh) dial(caller context.Context, a *Address, accepted func()) (*Peer, error) {
	connecting, stop := context.WithTimeout(caller, connectTime)
	defer stop()
	ctx, cancel := context.WithTimeout(m.ctx, m.handshakeTime())
	defer cancel()
	why := fmt.Sprintf("another host (%s)", a.Hostname)
	var mem *peerSegment
	var notShared error // why a peer on this host gets no shared memory
	deathIndex := noWatcher
	switch {
	case a.Host == m.hostID && a.Unix != "" && m.noShmReason == "":
		only := m.onlyTCP || a.OnlyTCP
		p, f, g, err := m.dialSameHost(connecting, ctx, a, only, accepted)
		if err == nil && !only {
			return p, nil
		}
		if err == nil {
			mem, deathIndex, why, connecting = f, g, "links are set to tcp", ctx
			if m.cfg.Links == "rdma" || a.ForcesRDMA {
				why = "links are set to rdma"
			}
			break
		}
		if isPermanent(err) || isTransient(err) || connecting.Err() != nil {
			return nil, err
		}
		why, notShared = "same host, but no shared memory: "+err.Error(), err
	case a.BootID == m.id.BootID:
		why = m.whyNotShared(a)
	}
	c, err := m.dialTCP(connecting, a)
	if err != nil {
		m.dropMemory(mem, deathIndex)
		return nil, err
	}
	accepted()
	if mem != nil {
		return m.runDialler(ctx, c, a, forData, nil, mem, deathIndex, why)
	}
	p, err := m.runDialler(ctx, c, a, forLink, nil, nil, noWatcher, why)
	if err == nil && notShared != nil { // a peer that has died fails over TCP too, and then memory is not the problem
		m.log.Warn("mesh: cannot share memory with a rank on this host; using TCP", "peer", a.Name, "error", notShared)
	}
	return p, err
}

// isTransient reports whether a connection has failed only because one side was slow or busy. That is no reason to
// use TCP within a host, where the ranks must all share memory or all do without.
func isTransient(err error) bool {
	busy := err == errBusy || errors.Is(err, syscall.EAGAIN)
	return busy || errors.Is(err, os.ErrDeadlineExceeded) || peernet.HungUp(err)
}

// whyNotShared explains why two processes on one kernel cannot share memory.
func (m *Mesh) whyNotShared(a *Address) string {
	switch {
	case m.noShmReason != "":
		return "no shared memory here: " + m.noShmReason
	case a.Unix == "":
		return "the peer has no unix socket"
	}
	return fmt.Sprintf("same kernel, but another network namespace (%d, not %d) and no common SERRY_SOCKET_DIR", a.NetNS, m.id.NetNS)
}

// dialSameHost connects over the unix socket, and returns the linked peer. If onlyMemory is set, it sets up no link, and instead returns
// the peer's segment and the death word that we assigned to that peer.
func (m *Mesh) dialSameHost(
	connecting, ctx context.Context, a *Address, onlyMemory bool, accepted func(),
) (*Peer, *peerSegment, uint32, error) {
	c, err := m.dialUnix(connecting, a)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	accepted()
	if !onlyMemory {
		p, err := m.runDialler(ctx, c, a, forLink, nil, nil, noWatcher, "same host")
		return p, nil, noWatcher, err
	}
	defer c.Close()
	defer m.interruptOnClose(c)()
	t, err := m.openHandshake(m.ctx, c, forMemory, a.Nonce)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	f, deathIndex, err := m.exchangeMemory(t, true)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	if _, _, err := t.exchangeReady(true, noLink); err != nil {
		m.dropMemory(f, deathIndex)
		return nil, nil, noWatcher, err
	}
	return nil, f, deathIndex, nil
}

func (m *Mesh) dropMemory(f *peerSegment, deathIndex uint32) {
	f.close()
	m.seg.freeDeathWord(deathIndex)
}

func (m *Mesh) dialTCP(ctx context.Context, a *Address) (net.Conn, error) {
	var errs []error
	for _, t := range a.TCP {
		c, err := peernet.Dial(ctx, "tcp", t)
		if err == nil {
			return c, nil
		}
		errs = append(errs, err)
	}
	if len(errs) == 0 {
		return nil, fmt.Errorf("mesh: %s has no TCP endpoint", a.Name)
	}
	return nil, errors.Join(errs...)
}

// interruptOnClose makes Close interrupt a handshake on c, until the returned function is called.
func (m *Mesh) interruptOnClose(c net.Conn) func() {
	stop := context.AfterFunc(m.ctx, func() { _ = c.SetDeadline(time.Unix(1, 0)) })
	return func() { stop() }
}

// runDialler runs the dialler's handshake on c, and passes the socket to the loop. It takes ownership of c and mem. p is the peer whose
// link is resumed, or nil for a new link. more holds the handshakes of any additional TCP streams.
func (m *Mesh) runDialler(ctx context.Context, c net.Conn, a *Address, why purpose, p *Peer, mem *peerSegment, deathIndex uint32, reason string, more ...*handshake) (*Peer, error) {
	defer m.interruptOnClose(c)()
	deadline, _ := ctx.Deadline() // ignore cancellation: an interrupted handshake would leave only one side linked
	until, cancel := context.WithDeadline(m.ctx, deadline)
	defer cancel()
	t, err := m.openHandshake(until, c, why, a.Nonce)
	if _, unix := c.(*net.UnixConn); err == nil && unix && why == forLink {
		mem, deathIndex, err = m.exchangeMemory(t, true)
	}
	if err != nil {
		m.dropMemory(mem, deathIndex)
		c.Close()
		return nil, err
	}
	for _, s := range more {
		t.streams = append(t.streams, s.ID)
	}
	if p == nil {
		p, err = m.peerForHandshake(t, mem, deathIndex, reason)
		if err != nil {
			_ = t.refuse(err)
			c.Close()
			return nil, err
		}
	} else {
		m.addHandshake(p)
	}
	peerHas, gen, err := t.exchangeReady(true, p.base.Reset)
	if err != nil {
		c.Close()
		m.endHandshake(p)
		return nil, err
	}
	return p, m.passToLoop(p, t, more, peerHas, gen, true)
}

// peerForHandshake returns the Peer at the other end of t, and creates it if necessary. It takes ownership of mem. On success it has also
// called addHandshake, so the caller must end the handshake.
func (m *Mesh) peerForHandshake(t *handshake, mem *peerSegment, deathIndex uint32, reason string) (*Peer, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[t.addr.Nonce]
	if p != nil || m.closed {
		m.dropMemory(mem, deathIndex)
	}
	switch {
	case m.closed:
		return nil, errClosed
	case p != nil && p.ended.Load():
		return nil, forgotten("process %x is dead", t.addr.Nonce)
	case p != nil:
		p.handshakes++
		return p, nil
	}
	p = m.newPeer(t, mem, deathIndex, reason)
	p.handshakes = 1
	m.peers[p.nonce] = p
	if mem != nil && m.control.Load() != nil && !mem.hasControl {
		mem.hasControl = true
		m.wg.Go(func() {
			defer bug.Caught()
			m.shareControlNow(p)
		})
	}
	m.notifyChanged()
	return p, nil
}

// addHandshake counts a handshake in progress for p. The caller must end it with endHandshake or passToLoop.
func (m *Mesh) addHandshake(p *Peer) {
	m.mu.Lock()
	p.handshakes++
	m.mu.Unlock()
}

// endHandshake ends a counted handshake. If p has never had a connection, and no other handshake is in progress, p is removed.
func (m *Mesh) endHandshake(p *Peer) {
	m.mu.Lock()
	p.handshakes--
	never := p.handshakes == 0 && p.base.Attached() == 0 && m.peers[p.nonce] == p
	if never {
		delete(m.peers, p.nonce)
		m.notifyChanged()
	}
	m.mu.Unlock()
	if never {
		p.ended.Store(true)
		_ = p.link.Close()
		p.closeRemote()
		p.release.Do(func() { m.seg.freeDeathWord(p.deathIndex) })
	}
}

// passToLoop passes the sockets of a finished handshake to the loop, and ends the handshake.
func (m *Mesh) passToLoop(p *Peer, t *handshake, more []*handshake, peerHas, gen uint64, dialler bool) error {
	fds, route, err := detachSockets(append([]*handshake{t}, more...))
	if err != nil {
		m.endHandshake(p)
		return err
	}
	pipe := t.pipe
	if !m.loop.do(func() {
		p.route = route
		m.loop.attach(p, fds, pipe, peerHas, gen, dialler)
		m.endHandshake(p)
	}) {
		closeAll(fds)
		return errClosed
	}
	t.pipe = nil
	if !p.useShm && pipe == nil { // the route is logged only now, after the handshake, because describing it needs slow netlink dumps
		m.log.Info("mesh: tcp", "peer", p.name, "streams", len(fds), "route", route)
	}
	return nil
}
