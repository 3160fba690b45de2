package mesh

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/tcp"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/costs"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/regcache"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Mesh is this process's session in one world: its identity, its segment and its peers. It has at most one Peer for each nonce. Its
// methods may be called from any goroutine.
type Mesh struct {
	cfg         Config
	log         *slog.Logger
	id          host.Ident
	hostID      uint64
	nonce       Nonce
	addr        []byte
	onlyTCP     bool
	seg         *segment
	pidfd       int
	base        time.Time
	noShmReason string // why this process cannot share memory; empty if it can

	rails      *rails.Set      // nil without RDMA; closing the endpoint's channel also closes the rails
	registered *regcache.Cache // the arena's RDMA registrations; nil without RDMA
	channel    *peernet.Channel
	running    chan struct{} // closed by Start

	ctx    context.Context // cancelled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup
	loop   *loop

	// The host's control block. It is set once, under mu, and controlReady is then closed.
	control      atomic.Pointer[host.Segment]
	controlReady chan struct{}

	// mu guards the fields below.
	mu      sync.Mutex
	started bool
	closed  bool
	lastID  uint64
	peers   map[Nonce]*Peer
	pending map[Nonce]pendingMemory
	dialing map[Nonce]time.Time // the dials in progress, and when each began
	evicted []eviction          // the latest evictions, so that these processes can be told when they reconnect
	changed chan struct{}       // closed and replaced when peers or dialing change
}

// pendingMemory is a peer's segment that has arrived over a unix socket. It is kept until the same peer sets up its link over TCP.
type pendingMemory struct {
	mem        *peerSegment
	deathIndex uint32
}

// Open creates this process's segment, and opens its channel on the endpoint. Addr may be published at once, but handshakes wait until
// Start is called.
func Open(ctx context.Context, cfg Config) (_ *Mesh, err error) {
	if cfg.Arena == 0 {
		cfg.Arena = 64 << 20
	}
	if cfg.HeartbeatLimit <= 0 {
		cfg.HeartbeatLimit = max(time.Second, 10*cfg.HeartbeatEvery)
	}
	if cfg.HeartbeatEvery <= 0 {
		cfg.HeartbeatEvery = min(100*time.Millisecond, cfg.HeartbeatLimit/4)
	}
	if cfg.HeartbeatLimit < 2*cfg.HeartbeatEvery {
		return nil, fmt.Errorf("mesh: heartbeat limit %v: want at least twice the %v between heartbeats", cfg.HeartbeatLimit, cfg.HeartbeatEvery)
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	switch cfg.Links {
	case "":
		cfg.Links = "auto"
	case "auto", "tcp", "rdma":
	default:
		return nil, fmt.Errorf("mesh: links %q: want auto, tcp or rdma", cfg.Links)
	}
	switch cfg.ZeroCopy {
	case "", "auto", "on", "off":
	default:
		return nil, fmt.Errorf("mesh: zero copy %q: want auto, on or off", cfg.ZeroCopy)
	}
	if cfg.Streams < 0 || cfg.Streams > tcp.MaxStreams {
		return nil, fmt.Errorf("mesh: %d streams: want 1 to %d, or 0 to have it measured", cfg.Streams, tcp.MaxStreams)
	}
	if cfg.Nonce == (Nonce{}) {
		_, _ = rand.Read(cfg.Nonce[:])
	}
	m := &Mesh{
		cfg: cfg, log: cfg.Log, nonce: cfg.Nonce, onlyTCP: cfg.Links != "auto", pidfd: -1, base: time.Now(),
		controlReady: make(chan struct{}), running: make(chan struct{}), peers: map[Nonce]*Peer{},
		pending: map[Nonce]pendingMemory{}, dialing: map[Nonce]time.Time{}, changed: make(chan struct{}),
	}
	if cfg.ZeroCopy == "on" {
		m.log.Warn("SERRY_TCP_ZEROCOPY=on (Config.ZeroCopy) has no effect: serry does not use MSG_ZEROCOPY")
	}
	m.ctx, m.cancel = context.WithCancel(context.WithoutCancel(ctx))
	defer func() {
		if err != nil {
			m.cancel()
			m.free()
			m.rails.Close()
			if m.seg != nil {
				_ = m.seg.Close()
			}
		}
	}()
	e := peernet.Of(cfg.Endpoint)
	if e == nil {
		e, err = privateEndpoint(ctx, &cfg)
		if err != nil {
			return nil, fmt.Errorf("mesh: %w", err)
		}
		defer e.Close() // the channel keeps the endpoint open, so it now lasts as long as the channel
	}
	at := e.Address()
	m.id, m.hostID = e.Identity(), at.Host
	if at.Unix == "" {
		m.noShmReason = e.UnixErr().Error()
	}
	m.seg, err = createSegment(m.id, m.nonce, cfg.Arena)
	if err != nil {
		return nil, err
	}
	err = m.publishCMAToken()
	if err != nil {
		return nil, err
	}
	m.pidfd, err = host.SelfPidfd()
	if err != nil {
		m.log.Info("mesh: pidfd is not available", "error", err)
		m.pidfd = -1
	}
	raiseProcs()
	if cfg.NoAffinity {
		costs.NoAffinity()
	}
	measured, source := costs.Host()
	ip := net.IP(netip.MustParseAddrPort(at.TCP[0]).Addr().AsSlice())
	measured.Wire = costs.Wire(ip)
	if cfg.Latency != nil && !ip.IsLoopback() {
		measured.Latency = max(measured.Latency, float64(cfg.Latency())-measured.Message)
	}
	m.log.Info("mesh: costs of this host, in nanoseconds", "costs", measured, "source", source)
	rdma, err := m.openRails()
	if err != nil {
		return nil, fmt.Errorf("mesh: %w", err)
	}
	m.addr = (&Address{
		Cores: host.Cores(), Costs: measured, RDMA: rdma, ForcesRDMA: cfg.Links == "rdma",
		Major: wire.Major, Minor: wire.Minor, Nonce: m.nonce, Name: cfg.Name, Host: m.hostID, BootID: m.id.BootID,
		HeartbeatEvery: m.cfg.HeartbeatEvery, HeartbeatLimit: m.cfg.HeartbeatLimit,
		Hostname: m.id.Hostname, PID: m.id.PID, StartTime: m.id.StartTime, NetNS: m.id.NetNS, PidNS: m.id.PidNS,
		Unix: at.Unix, TCP: at.TCP, OnlyTCP: m.onlyTCP, NoChecksum: cfg.NoChecksum,
	}).encode()
	if len(m.addr) > maxAddr {
		return nil, fmt.Errorf("mesh: name of %d bytes", len(cfg.Name))
	}
	m.loop, err = newLoop(m)
	if err != nil {
		return nil, err
	}
	m.channel, err = e.OpenChannel(m.channelConfig())
	if err != nil {
		return nil, fmt.Errorf("mesh: %w", err)
	}
	if m.rails != nil {
		m.registered = regcache.New(m.Arena(), m.Regions(), m.rails)
	}
	runtime.AddCleanup(m, func(s *host.Segment) { _ = s.Close() }, m.seg.Segment)
	return m, nil
}

func privateEndpoint(ctx context.Context, cfg *Config) (*peernet.Endpoint, error) {
	name := cfg.Listen
	if h, _, err := net.SplitHostPort(name); err == nil {
		name = h
	}
	if net.ParseIP(strings.Trim(name, "[]")).IsUnspecified() {
		return nil, fmt.Errorf("cannot listen on the wildcard address %s: set SERRY_SOCKET_IFNAME to one address or interface", name)
	}
	return peernet.Open(ctx, peernet.Config{Listen: []string{cfg.Listen}, Via: cfg.Via, SocketDir: cfg.SocketDir, Log: cfg.Log, TestHost: cfg.testHost})
}

func (c *Config) keys() func() [][]byte {
	if c.Keys != nil {
		return c.Keys
	}
	return peernet.OneKey(c.Key)
}

func (m *Mesh) channelConfig() peernet.ChannelConfig {
	streams := map[purpose]func(*peernet.Stream){}
	for why := forLink; why <= forQuery; why++ {
		streams[why] = m.serve
	}
	return peernet.ChannelConfig{
		ID: m.cfg.World, Keys: m.cfg.keys(), Name: m.cfg.Name, OnlyTCP: m.onlyTCP,
		RMA:     rma.Options{NoChecksum: m.cfg.NoChecksum, NoCMA: m.cfg.CMA == "off", Rails: m.rails, Log: m.log},
		Session: m.nonce, BySession: true, Info: m.addr, Streams: streams, Admit: m.admit,
		MaxStall: m.cfg.HeartbeatLimit,
	}
}

// raiseProcs raises GOMAXPROCS, unless the user has set it. A caller that spins then still leaves a processor for the other goroutines.
func raiseProcs() {
	if _, set, _ := knob.GoMaxProcs.Lookup(); set {
		return
	}
	if n := host.Cores() + 4; runtime.GOMAXPROCS(0) < n {
		runtime.GOMAXPROCS(n)
	}
}

// Start starts the event loop, which calls h, and begins to accept peers. When it returns, the death words are registered with the kernel.
func (m *Mesh) Start(h Handler) error {
	m.mu.Lock()
	if m.started || m.closed {
		m.mu.Unlock()
		return errors.New("mesh: already started, or closed")
	}
	m.started = true
	m.mu.Unlock()
	if err := m.loop.start(h); err != nil {
		return err
	}
	close(m.running)
	return nil
}

// spawn runs fn on a goroutine that Close waits for, unless the mesh is closed.
func (m *Mesh) spawn(fn func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.closed {
		m.wg.Go(func() {
			defer bug.Caught()
			fn()
		})
	}
}

// Addr returns the encoded address with which other processes connect to this one.
func (m *Mesh) Addr() []byte { return m.addr }

// Nonce returns the identity of this process.
func (m *Mesh) Nonce() Nonce { return m.nonce }

// Host returns the ID of this host. It is equal for processes that can share memory and detect each other's deaths: they run on one kernel,
// and share a network namespace or a Config.SocketDir. A process that cannot listen on a unix socket gets an ID that no other process has.
// Equal IDs are only an expectation: Peer.SameHost reports whether memory is really shared.
func (m *Mesh) Host() uint64 { return m.hostID }

// Arena returns this process's arena, which no other process writes. A page must be reserved before it is touched. The arena stays mapped
// while the Mesh is reachable, even after Close, so a caller that keeps the slice must keep the Mesh too.
func (m *Mesh) Arena() []byte {
	b := m.seg.Bytes()
	return b[offArena : offArena+m.cfg.Arena : offArena+m.cfg.Arena]
}

// Reserve commits the first n bytes of the arena. Neither this process nor a peer may touch uncommitted bytes. If memory is short, the
// error wraps host.ErrNoMemory and says how much was requested and what to do.
func (m *Mesh) Reserve(n int) error {
	if n < 0 || int64(n) > m.cfg.Arena {
		return fmt.Errorf("mesh: reserve %d bytes of an arena of %d", n, m.cfg.Arena)
	}
	err := m.seg.Reserve(offArena + n)
	if err == nil {
		m.registered.Commit(0, n)
	}
	return err
}

// ReserveAt is like Reserve, for the n bytes at offset off.
func (m *Mesh) ReserveAt(off, n int) error {
	err := m.seg.ReserveAt(offArena+off, n)
	if err == nil {
		m.registered.Commit(off, n)
	}
	return err
}

// ReleaseAt returns the pages of the n bytes at offset off of the arena to the system.
func (m *Mesh) ReleaseAt(off, n int) {
	m.registered.Decommit(off, n)
	m.seg.Release(offArena+off, n)
}

// Registered returns the cache that keeps the arena's committed pages registered with the RDMA adapters, or nil without RDMA.
func (m *Mesh) Registered() *regcache.Cache { return m.registered }

// Board returns this process's board: 64 KiB for the state of its acceptor (see package fault). It stays mapped as long as Arena.
func (m *Mesh) Board() []byte { return m.seg.Bytes()[offBoard:offShown:offShown] }

// Shown returns the area in which this process publishes its status for tools (see ReadSegment). Peers do not read it. It stays mapped as
// long as Arena.
func (m *Mesh) Shown() []byte { return m.seg.Bytes()[offShown:offArena:offArena] }

// Regions holds the memory that peers of this world can access through Peer.Remote. Close ends all access.
func (m *Mesh) Regions() device.Registry { return m.channel.Regions() }

// Now returns the time since Open, which is the clock of Handler.Tick.
func (m *Mesh) Now() time.Duration { return time.Since(m.base) }

// Post makes the loop call Tick soon. It does not block or allocate.
func (m *Mesh) Post() { m.loop.wake() }

// Peers returns the peers that are linked and not forgotten.
func (m *Mesh) Peers() []*Peer {
	m.mu.Lock()
	defer m.mu.Unlock()
	var out []*Peer
	for _, p := range m.peers {
		if isClosed(p.linked) {
			out = append(out, p)
		}
	}
	return out
}

// Arenas returns the arenas of the live peers that share memory with this process, including peers whose link is still being set up.
func (m *Mesh) Arenas() (out [][]byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, p := range m.peers {
		if a := p.Arena(); a != nil && !p.Dead() {
			out = append(out, a)
		}
	}
	return out
}

// Peer returns the peer with nonce n, or nil. Unlike Peers, it also finds one whose connection has not reached the event loop yet. The
// memory of such a peer is already mapped, and frames for it are queued.
func (m *Mesh) Peer(n Nonce) *Peer {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.peers[n]
}

// Close stops the event loop and notifies all peers, which treat this process as dead from then on. It must not be called by a Handler. It
// unmaps no segment that a caller may still be reading: this process's stays mapped while the Mesh is reachable, and a peer's while its
// Peer is.
func (m *Mesh) Close() error {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return nil
	}
	m.closed = true
	started := m.started
	m.mu.Unlock()
	m.cancel()
	_ = m.channel.Close()
	m.wg.Wait()
	if started {
		m.loop.stop()
	}
	m.loop.hubs.closing.Wait()
	m.mu.Lock()
	for n, p := range m.pending {
		p.mem.close()
		delete(m.pending, n)
	}
	m.notifyChanged()
	m.mu.Unlock()
	m.free()
	return nil
}

// free closes the descriptors of the event loop and the pidfd. It leaves the segment mapped.
func (m *Mesh) free() {
	if m.loop != nil {
		m.loop.free()
	}
	if m.pidfd >= 0 {
		closeFd(m.pidfd)
		m.pidfd = -1
	}
}

// notifyChanged wakes the goroutines that wait for a change of peers or dialing. The caller holds mu.
func (m *Mesh) notifyChanged() {
	close(m.changed)
	m.changed = make(chan struct{})
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
