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

// Peer is another process of the world, in one incarnation. Its methods may be called from any goroutine.
type Peer struct {
	m          *Mesh
	id         uint64
	nonce      Nonce
	addr       []byte
	address    *Address
	name       string
	mem        *peerSegment // nil: not of this host, or no memory could be shared
	deathIndex uint32       // the death word of ours that it watches
	useShm     bool         // data goes by shared memory
	linkReason string       // the link is what it is

	remote remote
	rail   railState

	base *stream.Link
	link device.Link // base, or what Config.Wrap made of it

	linked     chan struct{} // closed when the handler knows it
	ended      atomic.Bool   // dead, closed or forgotten
	silent     atomic.Bool
	dead       atomic.Bool
	death      atomic.Uint32 // Death
	forgotten  atomic.Bool   // forgotten
	inBacklogs atomic.Bool   // it is among loop.backlogs
	dialer     atomic.Bool   // we dialled the connection

	cancelDial atomic.Pointer[context.CancelFunc] // while we dial another number of streams, or a rail

	// of the loop
	liveness
	lifelines   lifelines
	bytesIn     int64 // at the last poll
	exited      bool  // its launcher says so
	started     bool
	polledConn  int  // of the connection that the epoll knows
	polledWrite bool // and whether for writing
	deliver     func(*device.Frame)
	saidBye     bool
	failed      bool          // the link gave a final error
	redialing   bool          // a redial is running
	attachedAt  time.Duration // when it was attached last
	route       tcp.Route
	streams     tcp.Streams

	release    sync.Once
	handshakes int                     // handshakes that are to give it a connection; of Mesh.mu
	parked     map[[32]byte]*handshake // further streams for one of them, by ID; of Mesh.mu
}

// Nonce names the process.
func (p *Peer) Nonce() Nonce { return p.nonce }

// Addr is its encoded address.
func (p *Peer) Addr() []byte { return p.addr }

// Name is what it calls itself: "rank 2".
func (p *Peer) Name() string { return p.name }

// SameHost says whether its memory and its death are visible here at once.
func (p *Peer) SameHost() bool { return p.mem != nil }

// Arena is its arena, read-only; nil unless data goes by shared memory, which takes the same shared words here and there
// (see Mesh.Words). It is mapped as long as the Peer is reachable,
// also when the process is dead or forgotten: who keeps the slice keeps the Peer.
func (p *Peer) Arena() []byte {
	if p.mem == nil || !p.useShm {
		return nil
	}
	if theirs, ours := p.mem.controlID.Load(), p.m.seg.controlID().Load(); theirs != ours && theirs != 0 && ours != 0 {
		return nil
	}
	return p.mem.arena
}

// HasWords says whether the process has shared words of its host, not necessarily ours; true if it needs none. Once both
// sides have some, Arena does not change any more.
func (p *Peer) HasWords() bool { return p.mem == nil || !p.useShm || p.mem.controlID.Load() != 0 }

// Board is its board, read-only; nil unless SameHost. It is mapped as long as Arena.
func (p *Peer) Board() []byte {
	if p.mem == nil {
		return nil
	}
	return p.mem.board
}

// Send sends a frame; World is filled in here, in a copy. Errors are those of device.Link.
func (p *Peer) Send(f *device.Frame) error {
	p.m.Expect() // an answer
	if f.Kind >= wire.KindData {
		p.rail.want()
	}
	if p.link == p.base {
		h := f.Header
		h.World = p.m.cfg.World
		return p.base.SendHeader(h, f.Payload, f.Loan)
	}
	c := *f
	c.World = p.m.cfg.World
	err := p.link.Send(&c)
	p.requestPoll()
	return err
}

// Bytes is what came from and went to it in frames.
func (p *Peer) Bytes() (in, out int64) { return p.base.Bytes() }

// Dead says whether Handler.Died was called, or is about to be.
func (p *Peer) Dead() bool { return p.dead.Load() }

// Death is how it was noticed that a process is gone for good.
type Death uint8

// The deaths. The first three are the kernel's word.
const (
	DeathMarked    Death = iota + 1 // its death word was marked
	DeathExited                     // its pidfd says so
	DeathUnplugged                  // its connection broke, and then its pidfd said so
	DeathClosed                     // it has closed its mesh
	DeathUnheard                    // it does not listen any more
	DeathReported                   // its launcher has seen it exit
)

func (d Death) String() string {
	return [...]string{"alive", "the kernel has marked its death", "its pidfd says so",
		"its connection broke, and the kernel says that it is dead", "it has closed its mesh", "nobody listens for it any more",
		"its launcher has seen it exit"}[d]
}

// Death is how its death was noticed; 0: it was not.
func (p *Peer) Death() Death { return Death(p.death.Load()) }

// Silent says whether Handler.Silent was called, and Heard not since.
func (p *Peer) Silent() bool { return p.silent.Load() }

// Forget closes the link and stops watching: a view has dropped the process, and nothing of it counts any more. Its
// memory stays mapped as long as the Peer is reachable.
func (p *Peer) Forget() { p.Evict("") }

// Evict is Forget with a reason, which the process is told if it connects again.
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

// wake has what Send left looked after: by a caller who attends, else by the loop.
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

var zeroCopies = map[string]stream.ZeroCopy{"": stream.ZeroCopyProbe, "auto": stream.ZeroCopyProbe, "on": stream.ZeroCopyOn, "off": stream.ZeroCopyOff}

// newPeer makes the peer at the other end of a handshake; mem is what the handshake got, nil for none.
func (m *Mesh) newPeer(t *handshake, mem *peerSegment, deathIndex uint32, why string) *Peer {
	a := t.addr
	m.lastID++
	p := &Peer{
		m: m, id: m.lastID, nonce: a.Nonce, addr: t.Info, address: a, name: a.Name, mem: mem, deathIndex: deathIndex, linkReason: why,
		useShm: mem != nil && !m.onlyTCP && !a.OnlyTCP, linked: make(chan struct{}), polledConn: -1,
	}
	p.remote.at = t.Peer
	if p.name == "" {
		p.name = fmt.Sprintf("process %x", a.Nonce[:4])
	}
	if p.useShm {
		p.base = shm.New(shm.Options{Peer: p.name, Wake: p.requestPoll})
	} else {
		p.base = tcp.New(tcp.Options{Peer: p.name, NoSum: m.cfg.NoChecksum || a.NoChecksum, Wake: p.requestPoll, ZeroCopy: zeroCopies[m.cfg.ZeroCopy], Log: m.log})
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

// PeerStatus is a line of Mesh.Status.
type PeerStatus struct {
	Name            string
	Nonce           Nonce
	Hostname        string
	PID             int
	Link            string // "shm", "tcp"
	Why             string // this link
	Frames          string // what carries the frames now: Link, or "rdma"
	Bulk            string // the transport of large data: Link, or "rdma"
	SameHost        bool
	SingleCopy      string // of the same host: "yes", or "no: " and why its private memory cannot be read
	State           string // "up", "connecting", "silent", "dead"
	Error           string // why there is no connection
	In, Out         int64  // bytes in frames
	RDMAIn, RDMAOut int64  // those of them that RDMA has carried
	Reconnects      int    // a change in the number of streams is one, and so is a move to RDMA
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

// Status is the peer's line of Mesh.Status.
func (p *Peer) Status() PeerStatus {
	s := PeerStatus{
		Name: p.name, Nonce: p.nonce, Hostname: p.address.Hostname, PID: p.address.PID, Link: p.link.Caps().Name, Why: p.linkReason,
		SameHost: p.mem != nil, State: "up", Reconnects: max(p.base.Attached()-1, 0),
	}
	if s.Frames, s.Bulk = s.Link, p.Bulk(); p.rail.conn.Load() != nil {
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
