package mesh

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"sync/atomic"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// MakeWords creates the control block of this host: WordsBytes of zeroed memory that all of the world's processes on the host map writable.
// One process calls it, the host's lowest founding rank. The others receive the block from any peer that has it, in the handshake or as
// soon as it exists.
//
// If the creator dies while it passes the block on, the next rank may create a second one before the first reaches it. A process never
// replaces its block, which may be in use. Instead it publishes the block's ID in its segment, and processes with different IDs exchange
// data in frames, as if they were on different hosts (Peer.Arena is nil). Both sides reach that conclusion without a message, because they
// compare the same two IDs.
func (m *Mesh) MakeWords() error {
	if m.control.Load() != nil {
		return errors.New("mesh: this host already has a control block")
	}
	s, err := host.CreateShared("serry-words", controlSize)
	if err != nil {
		return fmt.Errorf("mesh: %w", err)
	}
	var id [8]byte
	_, _ = rand.Read(id[:])
	host.Word64(s.Bytes(), WordsBytes).Store(binary.LittleEndian.Uint64(id[:]) | 1)
	if !m.setControl(s) {
		s.Close()
		return errors.New("mesh: this host already has a control block")
	}
	return nil
}

// Words waits until this process has created or received the control block, and returns it. It stays mapped while the Mesh is reachable.
//
// It fails if a peer has the same block, but cannot share memory with this process. The ranks that share memory with both
// would then exchange data in one way, and those two in another.
func (m *Mesh) Words(ctx context.Context) ([]byte, error) {
	select {
	case <-m.controlReady:
		if p := m.unsharedMapper(); p != nil {
			return nil, fmt.Errorf("mesh: %s shares memory with other ranks of this host, but not with %s: "+
				"the log of one of the two says why; start this rank again, or set SERRY_LINKS=tcp", m.cfg.Name, p.name)
		}
		return m.control.Load().Bytes()[:WordsBytes:WordsBytes], nil
	case <-ctx.Done():
		return nil, fmt.Errorf("mesh: waiting for the host's shared control block: %w", context.Cause(ctx))
	case <-m.ctx.Done():
		return nil, errClosed
	}
}

// unsharedMapper returns a live peer that has mapped our control block but not our segment, or nil. Each of two such
// processes enters the ring before it looks, so at least one finds the other.
func (m *Mesh) unsharedMapper() *Peer {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		shouldShare := p.address.Host == m.hostID && !p.address.OnlyTCP && !m.onlyTCP
		unshared := shouldShare && p.mem == nil
		if unshared && !p.ended.Load() && hasMapped(m.control.Load(), p.nonce) {
			return p
		}
	}
	return nil
}

func mapperWord(s *host.Segment, i uint64) *atomic.Uint64 {
	return host.Word64(s.Bytes(), offMappers+8*int(i%mappers))
}

func mapperTag(n Nonce) uint64 { return binary.LittleEndian.Uint64(n[:]) | 1 }

func hasMapped(s *host.Segment, n Nonce) bool {
	for i := range uint64(mappers) {
		if mapperWord(s, i).Load() == mapperTag(n) {
			return true
		}
	}
	return false
}

// setControl adopts s as the control block, and passes it to the peers that lack one. It returns false if the mesh already has a block or
// is closed, or if s has no ID. The caller then still owns s.
func (m *Mesh) setControl(s *host.Segment) bool {
	id := controlIDOf(s)
	m.mu.Lock()
	if m.closed || m.control.Load() != nil || id == 0 {
		m.mu.Unlock()
		return false
	}
	m.seg.controlID().Store(id) // publish the ID before the block can be used
	mapperWord(s, host.Word64(s.Bytes(), offMapperCount).Add(1)).Store(mapperTag(m.nonce))
	m.control.Store(s)
	close(m.controlReady)
	dontFork(s.Bytes())
	runtime.AddCleanup(m, func(s *host.Segment) { _ = s.Close() }, s)
	var tell []*Peer
	for _, p := range m.peers {
		if p.mem != nil && !p.mem.hasControl && !p.ended.Load() {
			p.mem.hasControl = true
			tell = append(tell, p)
		}
	}
	m.mu.Unlock()
	for _, p := range tell {
		m.shareControl(p)
	}
	return true
}

func controlIDOf(s *host.Segment) uint64 { return host.Word64(s.Bytes(), WordsBytes).Load() }

// shareControl sends the control block, in the background, to a peer that was linked before the block existed.
func (m *Mesh) shareControl(p *Peer) {
	m.spawn(func() { m.shareControlNow(p) })
}

func (m *Mesh) shareControlNow(p *Peer) {
	if err := m.sendControl(p); err != nil && !p.ended.Load() && m.ctx.Err() == nil {
		m.log.Warn("mesh: cannot pass the host's control block to a peer", "to", p.name, "error", err)
	}
}

// mapControl maps a control block that a peer has passed, and adopts it unless this process has one. It takes ownership of fd.
func (m *Mesh) mapControl(fd int, from string) {
	s, err := host.OpenSegment(fd, controlSize, true)
	if err != nil {
		m.log.Warn("mesh: cannot map the host's control block", "from", from, "error", err)
		return
	}
	if !m.setControl(s) {
		if own, id := m.seg.controlID().Load(), controlIDOf(s); own != 0 && id != own {
			m.log.Warn("mesh: two control blocks on one host; ranks with different ones exchange data over sockets", "from", from)
		}
		s.Close()
	}
}

func (m *Mesh) sendControl(p *Peer) error {
	ctx, cancel := context.WithTimeout(m.ctx, m.handshakeTime())
	defer cancel()
	c, err := m.dialUnix(ctx, p.address)
	if err != nil {
		return err
	}
	defer c.Close()
	defer m.interruptOnClose(c)()
	t, err := m.openHandshake(m.ctx, c, forControl, p.nonce)
	if err != nil {
		return err
	}
	if err := t.send(msgMemory, nil, m.control.Load().FD()); err != nil {
		return err
	}
	_, _, err = t.exchangeReady(false, noLink)
	return err
}

// acceptControl receives the control block that a peer passes with sendControl.
func (m *Mesh) acceptControl(t *handshake) error {
	_, fds, err := t.receiveFiles(msgMemory)
	if err != nil || len(fds) != 1 {
		closeFds(fds)
		return errors.Join(err, fmt.Errorf("mesh: words message with %d descriptors", len(fds)))
	}
	m.mu.Lock()
	if p := m.peers[t.addr.Nonce]; p != nil && p.mem != nil {
		p.mem.hasControl = true
	}
	m.mu.Unlock()
	m.mapControl(fds[0], t.addr.Name)
	_, _, err = t.exchangeReady(true, noLink)
	return err
}

// noLink stands in for a link's Reset function, in a handshake whose connection will not carry a link.
func noLink() (recv, gen uint64) { return 0, 0 }

func (m *Mesh) dialUnix(ctx context.Context, a *Address) (net.Conn, error) {
	c, err := peernet.Dial(ctx, "unix", a.Unix)
	return c, fromEndpoint(err)
}

var errClosed = fmt.Errorf("mesh: closed: %w", os.ErrClosed)
