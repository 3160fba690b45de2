package mesh

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// dial makes the first connection to a process, and returns its Peer. It tries shared memory first if the process is on this host.
func (m *Mesh) dial(ctx context.Context, a *Address) (*Peer, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	why := fmt.Sprintf("another host (%s)", a.Hostname)
	var mem *peerSegment
	deathIndex := noWatcher
	switch {
	case a.Host == m.hostID && a.Unix != "" && m.noShmReason == "":
		only := m.onlyTCP || a.OnlyTCP
		p, f, g, err := m.dialSameHost(ctx, a, only)
		if err == nil && !only {
			return p, nil
		}
		if err == nil {
			mem, deathIndex, why = f, g, "links are set to tcp"
			if m.cfg.Links == "rdma" || a.ForcesRDMA {
				why = "links are set to rdma"
			}
			break
		}
		if isPermanent(err) || err == errBusy || ctx.Err() != nil {
			return nil, err
		}
		why = "same host, but no shared memory: " + err.Error()
		m.log.Warn("mesh: cannot share memory with a rank on this host; using TCP", "peer", a.Name, "error", err)
	case a.BootID == m.id.BootID:
		why = m.whyNotShared(a)
	}
	c, err := m.dialTCP(ctx, a)
	if err != nil {
		m.dropMemory(mem, deathIndex)
		return nil, err
	}
	if mem != nil {
		return m.runDialler(ctx, c, a, forData, nil, mem, deathIndex, why)
	}
	return m.runDialler(ctx, c, a, forLink, nil, nil, noWatcher, why)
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

// dialSameHost connects over the unix socket. It returns the linked peer, or with onlyMemory the peer's segment and the death word that we
// assigned to it.
func (m *Mesh) dialSameHost(ctx context.Context, a *Address, onlyMemory bool) (*Peer, *peerSegment, uint32, error) {
	c, err := m.dialUnix(ctx, a)
	if err != nil {
		return nil, nil, noWatcher, err
	}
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

// runDialler runs the dialler's handshake on c, and passes the socket to the loop. It takes ownership of c and mem. p is nil for a new
// link, and more holds any additional streams.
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
		if p, err = m.peerForHandshake(t, mem, deathIndex, reason); err != nil {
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

// peerForHandshake returns the Peer at the other end of t, and creates it if necessary. It takes ownership of mem. On success the
// handshake is counted, as by addHandshake.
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
		p.base.Close()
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
	if t.pipe = nil; !p.useShm && pipe == nil { // logged only now, because describing a route needs slow netlink dumps
		m.log.Info("mesh: tcp", "peer", p.name, "streams", len(fds), "route", route)
	}
	return nil
}

// serve handles an authenticated connection that a peer has dialled.
func (m *Mesh) serve(s *peernet.Stream) {
	// The dialling side retries or reports a failure, and gives up handshakes in normal operation.
	if err := m.runAcceptor(s); err != nil && err != errBusy && m.ctx.Err() == nil {
		m.log.Debug("mesh: an incoming handshake did not complete", "from", s.String(), "error", err)
	}
}

// runAcceptor runs the acceptor's handshake on s, and takes ownership of it.
func (m *Mesh) runAcceptor(s *peernet.Stream) (err error) {
	c, handed := s.Conn, false
	defer m.interruptOnClose(c)()
	defer func() {
		if !handed {
			c.Close()
		}
	}()
	if s.Kind == forStatus {
		return m.serveStatus(s)
	}
	if s.Kind == forExit {
		return m.acceptExit(s)
	}
	t, err := newHandshake(s)
	if err != nil {
		return err
	}
	if err := m.checkDialler(s.Kind, t.addr.Nonce); isForgotten(err) {
		return t.drainAndRefuse(err)
	}
	_, unix := c.(*net.UnixConn)
	var mem *peerSegment
	deathIndex := noWatcher
	reason := "the peer connected over TCP"
	switch p := t.Kind; {
	case p == forStream && !unix:
		err = m.park(t)
		handed = err == nil
		return err
	case p == forRail && !unix:
		return m.acceptRail(t)
	case p == forLifeline && !unix:
		return m.acceptLifeline(t)
	case p == forControl && unix:
		return m.acceptControl(t)
	case p == forMemory && unix, p == forLink && unix:
		reason = "same host"
		if mem, deathIndex, err = m.exchangeMemory(t, false); err != nil {
			return err
		}
		if p == forMemory {
			return m.acceptMemory(t, mem, deathIndex)
		}
	case p == forData:
		m.mu.Lock()
		w, ok := m.pending[t.addr.Nonce]
		delete(m.pending, t.addr.Nonce)
		m.mu.Unlock()
		if !ok {
			return t.refuse(errBusy) // the dialler starts again with forMemory
		}
		mem, deathIndex, reason = w.mem, w.deathIndex, "links are set to tcp"
	case p == forLink:
		if t.addr.BootID != m.id.BootID {
			reason = fmt.Sprintf("another host (%s)", t.addr.Hostname)
		} else if t.addr.Host != m.hostID {
			reason = m.whyNotShared(t.addr)
		}
	case p != forResume:
		return t.refuse(fmt.Errorf("mesh: purpose %d over %s", p, c.RemoteAddr().Network()))
	}
	var p *Peer
	if t.Kind == forResume {
		m.mu.Lock()
		p = m.peers[t.addr.Nonce]
		no := m.unknownPeerError(t.addr.Nonce)
		m.mu.Unlock()
		if p == nil || p.ended.Load() || p.useShm != unix {
			return t.drainAndRefuse(no)
		}
		p.cancelReplacement()
		m.addHandshake(p)
	} else if p, err = m.peerForHandshake(t, mem, deathIndex, reason); err != nil {
		return t.drainAndRefuse(err)
	}
	peerHas, gen, err := t.exchangeReady(false, p.base.Reset)
	var more []*handshake
	if err == nil {
		more, err = m.unpark(p, t.streams)
		defer closeHandshakes(more)
	}
	if err != nil {
		m.endHandshake(p)
		return err
	}
	handed = true
	return m.passToLoop(p, t, more, peerHas, gen, false)
}

func (m *Mesh) acceptMemory(t *handshake, mem *peerSegment, deathIndex uint32) error {
	if _, _, err := t.exchangeReady(false, noLink); err != nil {
		m.dropMemory(mem, deathIndex)
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if old, ok := m.pending[t.addr.Nonce]; ok {
		m.dropMemory(old.mem, old.deathIndex)
	}
	m.pending[t.addr.Nonce] = pendingMemory{mem, deathIndex}
	time.AfterFunc(2*handshakeTime, func() { // the link may never follow, if the dialler has died
		m.mu.Lock()
		defer m.mu.Unlock()
		if w := m.pending[t.addr.Nonce]; w.mem == mem {
			delete(m.pending, t.addr.Nonce)
			m.dropMemory(mem, deathIndex)
		}
	})
	return nil
}

// errUnknown refuses to resume a link that this process has no record of. Either its first handshake never finished here, or the dialler
// was evicted too long ago to be remembered.
var errUnknown error = &RefusedError{Text: "mesh: there is no such link", forgot: true, unsure: true}

// eviction records a forgotten process, and the reason that was passed to Peer.Evict.
type eviction struct {
	nonce Nonce
	why   string
}

// maxEvictions is how many forgotten processes are remembered.
const maxEvictions = 1024

// unknownPeerError returns the refusal for a process that is not a peer but wants to resume a link. The caller holds mu.
func (m *Mesh) unknownPeerError(n Nonce) error {
	for _, e := range m.evicted {
		if e.nonce == n {
			return forgotten("%s", cmp.Or(e.why, fmt.Sprintf("process %x was evicted", n)))
		}
	}
	return errUnknown
}

// admit decides whether to accept a dialler, before authentication. It waits for Start. A forgotten process is let through, and refused
// after authentication, so that it can trust the refusal.
func (m *Mesh) admit(why purpose, from Nonce) error {
	select {
	case <-m.running:
	case <-m.ctx.Done():
		return errShutDown
	case <-time.After(handshakeTime):
		return toEndpoint(errBusy)
	}
	if err := m.checkDialler(why, from); err != nil && !isForgotten(err) {
		return toEndpoint(err)
	}
	return nil
}

// checkDialler returns an error if a dialler's connection is not wanted. When both sides dial at once, the connection of the side with the
// lower nonce wins.
func (m *Mesh) checkDialler(why purpose, from Nonce) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if from == m.nonce {
		return refused("a process cannot connect to itself")
	}
	p := m.peers[from]
	if p != nil && p.ended.Load() {
		return forgotten("process %x is considered dead", from)
	}
	if p == nil && (why == forResume || why == forLifeline) {
		return m.unknownPeerError(from)
	}
	if p != nil && p.base.Err() != nil {
		return refused("the link is permanently closed")
	}
	if why == forStream && m.cfg.Streams == 1 {
		return errOneStream
	}
	since, mine := m.dialing[from]
	mine = mine && time.Since(since) < time.Second || why == forStream && p != nil && p.cancelDial.Load() != nil
	if mine && why != forControl && why != forLifeline && bytes.Compare(m.nonce[:], from[:]) < 0 {
		return errBusy
	}
	return nil
}
