package mesh

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/shm"
	"github.com/serry-project/serry/device/stream"
	"github.com/serry-project/serry/device/tcp"
	"github.com/serry-project/serry/internal/base/wire"
)

// Peer is one incarnation of another process of the world, and the link to it. It outlives the link's connections. A dead or forgotten
// Peer never becomes usable again. Its methods may be called from any goroutine.
type Peer struct {
	m          *Mesh
	id         uint64
	nonce      Nonce
	addr       []byte
	address    *Address
	name       string
	mem        *peerSegment // nil if it is on another host, or memory could not be shared
	deathIndex uint32       // the index of the death word in our segment that the peer watches
	useShm     bool         // data travels through shared memory
	linkReason string       // why the link has this transport

	remote remote
	rail   railState

	base *stream.Link
	link device.Link // the field base, wrapped by Config.Wrap if that is set

	linked     chan struct{} // closed after Handler.Linked has been called
	echoed     chan struct{} // closed when a padded heartbeat has been answered
	echoAsked  atomic.Bool   // Echo was called
	ended      atomic.Bool   // the peer is dead or forgotten, or the mesh is closed
	silent     atomic.Bool
	dead       atomic.Bool
	death      atomic.Uint32 // a Death value; 0 while the peer is not known to be dead
	forgotten  atomic.Bool   // Forget or Evict was called
	inBacklogs atomic.Bool   // the peer is in the list loop.backlogs
	dialer     atomic.Bool   // this process dialled the current connection

	cancelDial atomic.Pointer[context.CancelFunc] // cancels the dial of a better connection (more or fewer streams, or a rail); nil if there is none

	// loop.runMu guards the fields in this block.
	liveness
	beats       beats
	lifelines   lifelines
	bytesIn     int64 // the link's count of received bytes at the last poll
	sentAtBeat  int64 // the link's count of sent bytes at the last round of heartbeats
	exited      bool  // the peer's launcher has reported its exit
	started     bool
	polledConn  int  // the number of the connection that is registered with epoll
	polledWrite bool // epoll also waits for that connection to become writable
	deliver     func(*device.Frame)
	saidBye     bool
	gotEcho     bool          // echoed is closed
	failed      bool          // the link has returned a permanent error
	redialing   bool          // a redial is running
	attachedAt  time.Duration // when the current connection was attached
	route       tcp.Route
	streams     tcp.Streams

	// release ensures that deathIndex is freed only once. Mesh.mu guards handshakes and parked.
	release    sync.Once
	handshakes int                     // the handshakes in progress, each of which may yield a connection
	parked     map[[32]byte]*handshake // by ID: the additional streams that wait for one of those handshakes
}

// Nonce returns the identity of the peer.
func (p *Peer) Nonce() Nonce { return p.nonce }

// Addr returns the peer's encoded address.
func (p *Peer) Addr() []byte { return p.addr }

// Name returns the peer's Config.Name, such as "rank 2".
func (p *Peer) Name() string { return p.name }

// SameHost reports whether the peer's segment is mapped here, in which case the kernel reports its death.
func (p *Peer) SameHost() bool { return p.mem != nil }

// Arena returns the peer's arena, which is read-only. It returns nil if data does not travel through shared memory, or if the two
// processes have different control blocks (see Mesh.MakeWords). The arena stays mapped while the Peer is reachable, even if it is dead or
// forgotten, so a caller that keeps the slice must keep the Peer too.
func (p *Peer) Arena() []byte {
	if p.mem == nil || !p.useShm {
		return nil
	}
	if theirs, ours := p.mem.controlID.Load(), p.m.seg.controlID().Load(); theirs != ours && theirs != 0 && ours != 0 {
		return nil
	}
	return p.mem.arena
}

// HasWords reports whether the peer has a control block, or needs none for this link. Its block may differ from ours. Once both sides have
// one, the result of Arena no longer changes.
func (p *Peer) HasWords() bool { return p.mem == nil || !p.useShm || p.mem.controlID.Load() != 0 }

// Board returns the peer's board, which is read-only, or nil unless SameHost. It stays mapped as long as Arena.
func (p *Peer) Board() []byte {
	if p.mem == nil {
		return nil
	}
	return p.mem.board
}

// Send sends a frame with the world's ID in its header, and does not modify f. It returns the errors of device.Link.
func (p *Peer) Send(f *device.Frame) error {
	p.m.Expect() // a reply may follow, so the event loop must watch the data links again
	if f.Kind >= wire.KindData && f.Kind != wire.KindReport {
		p.rail.want()
	}
	if p.link == p.base {
		direct := *f // this copy does not escape to the heap
		direct.World = p.m.cfg.World
		return p.base.Send(&direct)
	}
	c := *f
	c.World = p.m.cfg.World
	err := p.link.Send(&c)
	p.requestPoll()
	return err
}

// Gathers reports whether Send understands Frame.Pieces and Frame.Cork.
func (p *Peer) Gathers() bool { return p.link == p.base }

// Bytes returns the number of bytes received from and sent to the peer in frames.
func (p *Peer) Bytes() (in, out int64) { return p.base.Bytes() }

// Dead reports whether Handler.Died was called for the peer, or is about to be.
func (p *Peer) Dead() bool { return p.dead.Load() }

// Death is the way in which the death of a process was detected.
type Death uint8

// These are the kinds of Death. The first three are proved by the kernel.
const (
	DeathMarked    Death = iota + 1 // its death word was marked
	DeathExited                     // its pidfd reported its exit
	DeathUnplugged                  // its connection broke, and the kernel then confirmed its death
	DeathClosed                     // it has closed its mesh
	DeathUnheard                    // its socket refuses connections
	DeathReported                   // its launcher has seen it exit
)

func (d Death) String() string {
	return [...]string{"alive", "the kernel has marked its death", "its pidfd says so",
		"its connection broke, and the kernel says that it is dead", "it has closed its mesh", "nobody listens for it any more",
		"its launcher has seen it exit"}[d]
}

// Death returns how the peer's death was detected, or 0 if it is not known to be dead.
func (p *Peer) Death() Death { return Death(p.death.Load()) }

// Silent reports whether Handler.Silent was called for the peer, and Handler.Heard has not been called since.
func (p *Peer) Silent() bool { return p.silent.Load() }

// Forget closes the link to a peer that a view has removed. Its further frames and its death are not reported. Its memory stays mapped
// while the Peer is reachable.
func (p *Peer) Forget() { p.Evict("") }

// Evict is like Forget, but records a reason, which the peer is told if it reconnects.
func (p *Peer) Evict(why string) {
	if p.forgotten.Swap(true) {
		return
	}
	m := p.m
	m.mu.Lock()
	p.ended.Store(true)
	if m.peers[p.nonce] == p {
		delete(m.peers, p.nonce)
	}
	if len(m.evicted) == maxEvictions {
		m.evicted = slices.Delete(m.evicted, 0, 1)
	}
	m.evicted = append(m.evicted, eviction{p.nonce, why})
	m.mu.Unlock()
	p.base.Fail(fmt.Errorf("%w: %s was evicted", device.ErrClosed, p.name))
	p.closeRemote()
	m.loop.do(func() { m.loop.drop(p) })
}

func (p *Peer) String() string { return p.name }

// requestPoll has the link polled soon, so that frames which Send has queued get written. If a caller is polling the data links and this is
// one of them, that caller does it. Otherwise requestPoll wakes the event loop.
func (p *Peer) requestPoll() {
	if p.inBacklogs.Swap(true) {
		return
	}
	l := p.m.loop
	l.mu.Lock()
	l.backlogs = append(l.backlogs, p)
	l.backlogged.Store(true)
	l.mu.Unlock()
	if p.useShm || l.pollers.Load() == 0 {
		l.wake()
	}
}

// newPeer creates the Peer for a handshake. mem is its segment, or nil. The caller holds mu.
func (m *Mesh) newPeer(t *handshake, mem *peerSegment, deathIndex uint32, why string) *Peer {
	a := t.addr
	m.lastID++
	p := &Peer{
		m: m, id: m.lastID, nonce: a.Nonce, addr: t.Info, address: a, name: a.Name, mem: mem, deathIndex: deathIndex, linkReason: why,
		useShm: mem != nil && !m.onlyTCP && !a.OnlyTCP, linked: make(chan struct{}), echoed: make(chan struct{}), polledConn: -1,
	}
	p.remote.at = t.Peer
	if p.name == "" {
		p.name = fmt.Sprintf("process %x", a.Nonce[:4])
	}
	if p.useShm {
		p.base = shm.New(shm.Options{Peer: p.name, Wake: p.requestPoll})
	} else {
		p.base = tcp.New(tcp.Options{Peer: p.name, NoSum: m.cfg.NoChecksum || a.NoChecksum, Wake: p.requestPoll})
		p.streams.Want, p.parked = m.cfg.Streams, map[[32]byte]*handshake{}
	}
	p.link = p.base
	if m.cfg.Wrap != nil {
		p.link = m.cfg.Wrap(p.base)
	}
	p.deliver = func(f *device.Frame) { m.loop.onFrame(p, f) }
	if mem != nil {
		runtime.AddCleanup(p, func(mem *peerSegment) { mem.close() }, mem)
	}
	return p
}

// PeerStatus describes a peer and the link to it.
type PeerStatus struct {
	Name            string
	Nonce           Nonce
	Hostname        string
	PID             int
	Link            string // "shm", "tcp"
	Why             string // why the link has this transport
	Frames          string // the transport that carries the frames now: the value of Link, or "rdma"
	Bulk            string // the transport that carries large data: the value of Link, or "rdma"
	SameHost        bool
	SingleCopy      string // if SameHost: "yes", or "no: " and why its private memory cannot be read
	State           string // "up", "connecting", "silent", "dead"
	Error           string // why there is no connection
	In, Out         int64  // bytes in frames
	RDMAIn, RDMAOut int64  // the part of In and Out that RDMA has carried
	Reconnects      int    // the number of new connections, including those that changed the number of streams or moved to RDMA
}

// Status describes every peer.
func (m *Mesh) Status() []PeerStatus {
	m.mu.Lock()
	peers := make([]*Peer, 0, len(m.peers))
	for _, p := range m.peers {
		peers = append(peers, p)
	}
	m.mu.Unlock()
	out := make([]PeerStatus, 0, len(peers))
	for _, p := range peers {
		out = append(out, p.Status())
	}
	slices.SortFunc(out, func(a, b PeerStatus) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// Status describes the peer.
func (p *Peer) Status() PeerStatus {
	s := PeerStatus{
		Name: p.name, Nonce: p.nonce, Hostname: p.address.Hostname, PID: p.address.PID, Link: p.link.Caps().Name, Why: p.linkReason,
		SameHost: p.mem != nil, State: "up", Reconnects: max(p.base.Attached()-1, 0),
	}
	s.Frames, s.Bulk = s.Link, p.Bulk()
	if p.rail.conn.Load() != nil {
		s.Frames = "rdma"
	}
	s.SingleCopy = p.mem.singleCopy()
	s.In, s.Out, s.RDMAIn, s.RDMAOut = p.rail.bytes.read(p)
	if err := p.base.Down(); err != nil {
		s.State, s.Error = "connecting", err.Error()
	}
	switch {
	case p.dead.Load():
		s.State = "dead"
	case p.silent.Load():
		s.State = "silent"
	}
	return s
}

var _ device.Link = (*stream.Link)(nil)
