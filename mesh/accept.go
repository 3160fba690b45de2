package mesh

import (
	"bytes"
	"cmp"
	"fmt"
	"net"
	"time"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// serve handles an authenticated connection that a peer has dialled.
func (m *Mesh) serve(s *peernet.Stream) {
	// A failure is not worth a warning here. The dialling side retries or reports it, and also abandons handshakes in normal operation.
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
	if s.Kind == forQuery {
		return m.serveQuery(s)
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
		mem, deathIndex, err = m.exchangeMemory(t, false)
		if err != nil && !isTransient(err) { // without a refusal, the dialler would try again instead of using TCP
			return t.refuse(noMemory("%s", err))
		}
		if err != nil {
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
			return t.refuse(errBusy) // the dialler then starts again, with the purpose forMemory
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
	time.AfterFunc(2*m.handshakeTime(), func() { // free the segment after a while, because the dialler may die before it sets up the link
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

// admit decides whether to accept a dialler, before authentication. It waits until Start has been called. It lets a forgotten process
// through, so that the refusal can follow authentication and the process can trust it.
func (m *Mesh) admit(why purpose, from Nonce) error {
	select {
	case <-m.running:
	case <-m.ctx.Done():
		return errShutDown
	case <-time.After(m.handshakeTime()):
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
