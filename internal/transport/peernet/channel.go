package peernet

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/internal/transport/rma"
)

// ChannelConfig describes one user of an endpoint.
type ChannelConfig struct {
	ID      [16]byte       // equal in all processes that talk to each other
	Secret  keyfile.Secret // authenticates every connection, and may encrypt those over TCP
	Name    string         // this side's name in errors and logs
	TLS     *tls.Config    // if set, TCP connections must use it, in both directions
	OnlyTCP bool           // calls and one-sided access use TCP also within a host
	RMA     rma.Options    // the channel closes RMA.Rails
	// Served, if set, is called for each connection that accesses this channel's regions. It returns the counters for that peer's traffic,
	// or nil.
	Served func(from Address) *rma.Counters

	// The remaining fields are for owners that define their own kinds of streams.

	// Keys, if set, replaces Secret. It returns the present keys: this side proves the first, and accepts all.
	Keys    func() [][]byte
	Session [16]byte // Address.Session (default: random)
	// BySession refuses diallers that do not know the session. Several such channels of an endpoint may have one ID.
	BySession bool
	// Info is sent to the other side in every handshake. The limit is 4 KiB.
	Info []byte
	// Streams has a handler for each kind of stream that peers may open. A handler owns the connection, and may block. Close
	// closes the connections of handlers that still run.
	Streams map[Kind]func(*Stream)
	// MaxStall is how long a healthy process may be kept from running. It lengthens the time limits of a handshake, so
	// that an overloaded host does not abandon handshakes, only to begin them again.
	MaxStall time.Duration
	// Admit may refuse a stream of one of those kinds before it is authenticated. session is the session that the dialler claims.
	Admit func(kind Kind, session [16]byte) error
}

const maxInfo = 4 << 10

// Channel is one user's share of an endpoint: its credentials, handlers, regions and connections. It is safe for concurrent use.
type Channel struct {
	credentials
	e       *Endpoint
	cfg     ChannelConfig
	tasks   *tasks
	calls   *server
	regions *region.Table
	rma     *rma.Server
	closing sync.Once

	mu         sync.Mutex
	peers      map[*Peer]struct{}   // nil after Close
	initiators map[*Stream]struct{} // the connections over which peers access this channel's regions
}

// OpenChannel adds a channel, which accepts connections at once.
func (e *Endpoint) OpenChannel(cfg ChannelConfig) (*Channel, error) {
	if len(cfg.Name) > maxName {
		return nil, fmt.Errorf("a name of %d bytes: the limit is %d", len(cfg.Name), maxName)
	}
	if len(cfg.Info) > maxInfo {
		return nil, fmt.Errorf("a description of %d bytes: the limit is %d", len(cfg.Info), maxInfo)
	}
	cfg.RMA.Log = cmp.Or(cfg.RMA.Log, e.log)
	addr := e.addr
	addr.Session, addr.Name, addr.OnlyTCP = cmp.Or(cfg.Session, random()), cfg.Name, cfg.OnlyTCP
	c := &Channel{
		credentials: newCredentials(cfg.ID, addr, cfg.Info),
		e:           e, cfg: cfg, tasks: newTasks(), regions: region.NewTable(), peers: map[*Peer]struct{}{}, initiators: map[*Stream]struct{}{},
	}
	c.calls, c.rma = newServer(c.tasks), rma.NewServer(c.regions, cfg.RMA)
	if err := e.add(c); err != nil {
		c.rma.Close()
		return nil, err
	}
	return c, nil
}

// Address returns the endpoint's address with this channel's session, name and options.
func (c *Channel) Address() Address { return c.addr }

// Regions returns the table of the memory that peers of this channel can access.
func (c *Channel) Regions() *region.Table { return c.regions }

// Server returns the server that gives peers access to Regions.
func (c *Channel) Server() *rma.Server { return c.rma }

// EngineChannel is the channel ID of all transfer engines, so an endpoint has at most one.
var EngineChannel = [16]byte([]byte("serry transfer 1"))

// EngineRegions returns the memory that is registered with the endpoint's transfer engine, or nil if it has none.
func (e *Endpoint) EngineRegions() *region.Table {
	if c, err := e.find(EngineChannel, [16]byte{}); err == nil {
		return c.regions
	}
	return nil
}

// Handle sets the handler of a method. Requests that arrive in the first second of a channel wait for their handler to be set.
func (c *Channel) Handle(method uint16, fn Handler) { c.calls.handle(method, fn) }

// Close ends this channel's peers and connections, and waits for its handlers, so a handler must not call it. It is idempotent.
func (c *Channel) Close() error {
	c.closing.Do(func() {
		last := c.e.remove(c)
		c.mu.Lock()
		peers := c.peers
		c.peers = nil
		c.mu.Unlock()
		for p := range peers {
			_ = p.Close()
		}
		c.rma.Close()
		c.tasks.stop(errChannelClosed)
		c.cfg.RMA.Rails.Close()
		c.calls.forgetAll()
		if last {
			c.e.shutDown()
		}
	})
	return nil
}

var errChannelClosed = closedError("the connection to the peer was closed by this process")

// OpenStream runs the handshake on a connection from Dial, with the given session of a channel that has this channel's ID. It gives up when
// ctx ends, and closes the connection if it fails.
func (c *Channel) OpenStream(ctx context.Context, conn net.Conn, kind Kind, session [16]byte) (*Stream, error) {
	return c.cfg.openOnce(ctx, c.opening(kind, session, hostOf(conn)), conn)
}

func (c *Channel) opening(kind Kind, want [16]byte, serverName string) opening {
	return opening{life: c.tasks.ctx, own: &c.credentials, kind: kind, want: want, serverName: serverName}
}

// dialStream opens a stream on a connection from dial.
func (c *Channel) dialStream(ctx context.Context, o opening, dial func() (net.Conn, error)) (*Stream, error) {
	return c.withEachKey(func(key []byte) (*Stream, error) {
		conn, err := dial()
		if err != nil {
			return nil, err
		}
		return c.cfg.open(ctx, o, conn, key)
	})
}

// admit returns a refusal if the channel does not accept a stream whose hello has named it.
func (c *Channel) admit(s *Stream, session [16]byte, used protection) error {
	_, unix := s.Conn.(*net.UnixConn)
	switch builtIn := s.Kind == kindCalls || s.Kind == kindRMA; {
	case !unix && c.cfg.encrypts() && !used.derived:
		return refusal(Mismatch, "it accepts only encrypted connections; set SERRY_ENCRYPT=on in both processes")
	case !unix && used != c.cfg.protection():
		return refusal(Mismatch, "only one side is set to use TLS, or they have different settings; give both --tls-cert or its like, or neither")
	case builtIn && unix && c.cfg.OnlyTCP:
		return refusal(Declined, "it is set to use only TCP")
	case builtIn:
		return nil
	case c.cfg.Streams[s.Kind] == nil:
		return refusal(Declined, "it has no streams of kind %d", s.Kind)
	case c.cfg.Admit != nil:
		return c.cfg.Admit(s.Kind, session)
	}
	return nil
}

// serve passes an authenticated stream to its handler.
func (c *Channel) serve(s *Stream) {
	c.tasks.serve(s.Conn, func() {
		switch s.Kind {
		case kindCalls:
			c.calls.serve(s)
		case kindRMA:
			c.serveRMA(s)
		default:
			c.cfg.Streams[s.Kind](s)
		}
	})
}

func (c *Channel) serveRMA(s *Stream) {
	var counters *rma.Counters
	if c.cfg.Served != nil {
		counters = c.cfg.Served(s.Peer)
	}
	c.mu.Lock()
	c.initiators[s] = struct{}{}
	c.mu.Unlock()
	c.rma.ServeCounted(s.Conn, cmp.Or(counters, new(rma.Counters)))
	c.mu.Lock()
	delete(c.initiators, s)
	c.mu.Unlock()
}

// Disconnect ends the connections over which a session of another process accesses this channel's regions.
func (c *Channel) Disconnect(session [16]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for s := range c.initiators {
		if s.Peer.Session == session {
			abort(s.Conn)
		}
	}
}
