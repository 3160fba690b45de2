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

// dial makes the first connection to a process, and its peer.
func (m *Mesh) dial(ctx context.Context, a *Address) (*Peer, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	why := fmt.Sprintf("another host (%s)", a.Hostname)
	var mem *foreign
	given := noWatcher
	switch {
	case a.Host == m.hostID && a.Unix != "" && m.noShare == "":
		only := m.onlyTCP || a.OnlyTCP
		p, f, g, err := m.dialSame(ctx, a, only)
		if err == nil && !only {
			return p, nil
		}
		if err == nil {
			mem, given, why = f, g, "links are set to tcp"
			if m.cfg.Links == "rdma" || a.ForcesRDMA {
				why = "links are set to rdma"
			}
			break
		}
		if final(err) || err == errBusy || ctx.Err() != nil {
			return nil, err
		}
		why = "same host, but no shared memory: " + err.Error()
		m.log.Warn("mesh: cannot share memory with a rank on this host; using TCP", "peer", a.Name, "error", err)
	case a.BootID == m.id.BootID:
		why = m.whyApart(a)
	}
	c, err := m.dialTCP(ctx, a)
	if err != nil {
		m.dropMemory(mem, given)
		return nil, err
	}
	if mem != nil {
		return m.dialled(ctx, c, a, forData, nil, mem, given, why)
	}
	return m.dialled(ctx, c, a, forLink, nil, nil, noWatcher, why)
}

// whyApart says why two processes of one kernel share nothing.
func (m *Mesh) whyApart(a *Address) string {
	switch {
	case m.noShare != "":
		return "no shared memory here: " + m.noShare
	case a.Unix == "":
		return "the peer has no unix socket"
	}
	return fmt.Sprintf("same kernel, but another network namespace (%d, not %d) and no common SERRY_SOCKET_DIR", a.NetNS, m.id.NetNS)
}

// dialSame goes over the unix socket: for all of the link, or only for the memory.
func (m *Mesh) dialSame(ctx context.Context, a *Address, onlyMemory bool) (*Peer, *foreign, uint32, error) {
	c, err := m.dialUnix(ctx, a)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	if !onlyMemory {
		p, err := m.dialled(ctx, c, a, forLink, nil, nil, noWatcher, "same host")
		return p, nil, noWatcher, err
	}
	defer c.Close()
	defer m.guard(c)()
	t, err := m.greet(m.ctx, c, forMemory, a.Nonce)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	f, given, err := m.swapMemory(t, true)
	if err != nil {
		return nil, nil, noWatcher, err
	}
	if _, _, err := t.ready(true, noLink); err != nil {
		m.dropMemory(f, given)
		return nil, nil, noWatcher, err
	}
	return nil, f, given, nil
}

func (m *Mesh) dropMemory(f *foreign, given uint32) {
	f.close()
	m.seg.release(given)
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

// guard makes Close end a handshake on c; what it returns ends the guard.
func (m *Mesh) guard(c net.Conn) func() {
	stop := context.AfterFunc(m.ctx, func() { _ = c.SetDeadline(time.Unix(1, 0)) })
	return func() { stop() }
}

// dialled runs the dialler's handshake on c, which it owns, and hands the socket to the loop.
func (m *Mesh) dialled(ctx context.Context, c net.Conn, a *Address, why purpose, p *Peer, mem *foreign, given uint32, reason string, more ...*talk) (*Peer, error) {
	defer m.guard(c)()
	deadline, _ := ctx.Deadline() // ctx may be cancelled earlier, but a handshake that is cut short leaves half a link
	until, cancel := context.WithDeadline(m.ctx, deadline)
	defer cancel()
	t, err := m.greet(until, c, why, a.Nonce)
	if _, unix := c.(*net.UnixConn); err == nil && unix && why == forLink {
		mem, given, err = m.swapMemory(t, true)
	}
	if err != nil {
		m.dropMemory(mem, given)
		c.Close()
		return nil, err
	}
	for _, s := range more {
		t.streams = append(t.streams, s.ID)
	}
	if p == nil {
		if p, err = m.adopt(t, mem, given, reason); err != nil {
			_ = t.refuse(err)
			c.Close()
			return nil, err
		}
	} else {
		m.again(p)
	}
	peerHas, gen, err := t.ready(true, p.base.Reset)
	if err != nil {
		c.Close()
		m.settled(p)
		return nil, err
	}
	return p, m.hand(p, t, more, peerHas, gen, true)
}

// adopt returns the peer of the process at the other end, a new one if need be. It takes the memory over.
func (m *Mesh) adopt(t *talk, mem *foreign, given uint32, reason string) (*Peer, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[t.addr.Nonce]
	if p != nil || m.closed {
		m.dropMemory(mem, given)
	}
	switch {
	case m.closed:
		return nil, errClosed
	case p != nil && p.over.Load():
		return nil, forgotten("process %x is dead", t.addr.Nonce)
	case p != nil:
		p.hands++
		return p, nil
	}
	p = m.newPeer(t, mem, given, reason)
	p.hands = 1
	m.peers[p.nonce] = p
	if mem != nil && m.words.Load() != nil && !mem.hasWords {
		mem.hasWords = true
		m.wg.Go(func() {
			defer bug.Caught()
			m.passWordsNow(p)
		})
	}
	m.bump()
	return p, nil
}

func (m *Mesh) again(p *Peer) {
	m.mu.Lock()
	p.hands++
	m.mu.Unlock()
}

// settled ends a handshake that adopted p. If no connection came of it, nor can from another one, p is forgotten.
func (m *Mesh) settled(p *Peer) {
	m.mu.Lock()
	p.hands--
	never := p.hands == 0 && p.base.Attached() == 0 && m.peers[p.nonce] == p
	if never {
		delete(m.peers, p.nonce)
		m.bump()
	}
	m.mu.Unlock()
	if never {
		p.over.Store(true)
		p.base.Close()
		p.closeRemote()
		p.release.Do(func() { m.seg.release(p.given) })
	}
}

// hand gives the sockets to the loop.
func (m *Mesh) hand(p *Peer, t *talk, more []*talk, peerHas, gen uint64, dialler bool) error {
	fds, route, err := sockets(append([]*talk{t}, more...))
	if err != nil {
		m.settled(p)
		return err
	}
	pipe := t.pipe
	if !m.lp.do(func() {
		p.route = route
		m.lp.attach(p, fds, pipe, peerHas, gen, dialler)
		m.settled(p)
	}) {
		closeAll(fds)
		return errClosed
	}
	if t.pipe = nil; !p.share && pipe == nil { // only now: to describe a route takes netlink dumps
		m.log.Info("mesh: tcp", "peer", p.name, "streams", len(fds), "route", route)
	}
	return nil
}

// serve takes a stream that a peer has opened.
func (m *Mesh) serve(s *peernet.Stream) {
	// The dialling side retries or reports a failure, and gives up handshakes in normal operation.
	if err := m.accepted(s); err != nil && err != errBusy && m.ctx.Err() == nil {
		m.log.Debug("mesh: an incoming handshake did not complete", "from", s.String(), "error", err)
	}
}

// accepted runs the rest of the acceptor's handshake on s, which it owns.
func (m *Mesh) accepted(s *peernet.Stream) (err error) {
	c, handed := s.Conn, false
	defer m.guard(c)()
	defer func() {
		if !handed {
			c.Close()
		}
	}()
	if s.Kind == forStatus {
		return m.answer(s)
	}
	if s.Kind == forExit {
		return m.acceptExit(s)
	}
	t, err := newTalk(s)
	if err != nil {
		return err
	}
	if err := m.welcome(s.Kind, t.addr.Nonce); isForgotten(err) {
		return t.turnAway(err)
	}
	_, unix := c.(*net.UnixConn)
	var mem *foreign
	given := noWatcher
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
	case p == forWords && unix:
		return m.acceptWords(t)
	case p == forMemory && unix, p == forLink && unix:
		reason = "same host"
		if mem, given, err = m.swapMemory(t, false); err != nil {
			return err
		}
		if p == forMemory {
			return m.acceptMemory(t, mem, given)
		}
	case p == forData:
		m.mu.Lock()
		w, ok := m.pending[t.addr.Nonce]
		delete(m.pending, t.addr.Nonce)
		m.mu.Unlock()
		if !ok {
			return t.refuse(errBusy) // from the start
		}
		mem, given, reason = w.mem, w.given, "links are set to tcp"
	case p == forLink:
		if t.addr.BootID != m.id.BootID {
			reason = fmt.Sprintf("another host (%s)", t.addr.Hostname)
		} else if t.addr.Host != m.hostID {
			reason = m.whyApart(t.addr)
		}
	case p != forAgain:
		return t.refuse(fmt.Errorf("mesh: purpose %d over %s", p, c.RemoteAddr().Network()))
	}
	var p *Peer
	if t.Kind == forAgain {
		m.mu.Lock()
		p = m.peers[t.addr.Nonce]
		no := m.stranger(t.addr.Nonce)
		m.mu.Unlock()
		if p == nil || p.over.Load() || p.share != unix {
			return t.turnAway(no)
		}
		p.cancelRestripe()
		m.again(p)
	} else if p, err = m.adopt(t, mem, given, reason); err != nil {
		return t.turnAway(err)
	}
	peerHas, gen, err := t.ready(false, p.base.Reset)
	var more []*talk
	if err == nil {
		more, err = m.unpark(p, t.streams)
		defer hangUp(more)
	}
	if err != nil {
		m.settled(p)
		return err
	}
	handed = true
	return m.hand(p, t, more, peerHas, gen, false)
}

func (m *Mesh) acceptMemory(t *talk, mem *foreign, given uint32) error {
	if _, _, err := t.ready(false, noLink); err != nil {
		m.dropMemory(mem, given)
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if old, ok := m.pending[t.addr.Nonce]; ok {
		m.dropMemory(old.mem, old.given)
	}
	m.pending[t.addr.Nonce] = pendingMemory{mem, given}
	time.AfterFunc(2*handshakeTime, func() { // the link did not follow: its owner may be dead
		m.mu.Lock()
		defer m.mu.Unlock()
		if w := m.pending[t.addr.Nonce]; w.mem == mem {
			delete(m.pending, t.addr.Nonce)
			m.dropMemory(mem, given)
		}
	})
	return nil
}

// errUnknown: somebody wants a link back that there is not, and it is not known to have been forgotten: it never got as far
// as here, or that was long ago.
var errUnknown error = &RefusedError{Text: "mesh: there is no such link", forgot: true, unsure: true}

// eviction is a forgotten process, and the reason that Peer.Evict was given.
type eviction struct {
	nonce Nonce
	why   string
}

// keepForgotten is how many forgotten processes are remembered.
const keepForgotten = 1024

// stranger is why a process that is no peer does not get its link back; mu is held.
func (m *Mesh) stranger(n Nonce) error {
	for _, e := range m.forgot {
		if e.nonce == n {
			return forgotten("%s", cmp.Or(e.why, fmt.Sprintf("process %x was evicted", n)))
		}
	}
	return errUnknown
}

// admit decides on a dialler before the proofs, once the mesh has started. A process that is forgotten is told so only after
// them, so that it can believe it.
func (m *Mesh) admit(why purpose, from Nonce) error {
	select {
	case <-m.running:
	case <-m.ctx.Done():
		return errShutDown
	case <-time.After(handshakeTime):
		return toEndpoint(errBusy)
	}
	if err := m.welcome(why, from); err != nil && !isForgotten(err) {
		return toEndpoint(err)
	}
	return nil
}

// welcome decides whether a dialler's connection is wanted: when both sides dial at once, that of the lower nonce stays.
func (m *Mesh) welcome(why purpose, from Nonce) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if from == m.nonce {
		return refused("a process cannot connect to itself")
	}
	p := m.peers[from]
	if p != nil && p.over.Load() {
		return forgotten("process %x is considered dead", from)
	}
	if p == nil && (why == forAgain || why == forLifeline) {
		return m.stranger(from)
	}
	if p != nil && p.base.Err() != nil {
		return refused("the link is permanently closed")
	}
	if why == forStream && m.cfg.Streams == 1 {
		return errOneStream
	}
	since, mine := m.dialing[from]
	mine = mine && time.Since(since) < time.Second || why == forStream && p != nil && p.restriping.Load() != nil
	if mine && why != forWords && why != forLifeline && bytes.Compare(m.nonce[:], from[:]) < 0 {
		return errBusy
	}
	return nil
}
