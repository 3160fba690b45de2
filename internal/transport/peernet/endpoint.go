// Package peernet connects processes that need not belong to a common group. An Endpoint owns the listeners and the identity of
// a process. Each of its users, a world or a transfer engine, opens a Channel with its own key, handlers and registered regions,
// and reaches the same channel of another process through a Peer.
package peernet

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
)

// Config says where an endpoint listens. The zero value of a field means its default.
type Config struct {
	// Listen has one entry for each network interface to use: a host or an interface name, with an optional ":port". The first entry is the
	// main one. The default host is the local address of the route to Via, or else 127.0.0.1. 0.0.0.0 and :: listen on all interfaces, and
	// advertise the address of one of them.
	Listen []string
	Via    string // a "host:port" whose route selects the default local address
	// SocketDir holds the Unix socket, for containers that share no network namespace (default: an abstract socket).
	SocketDir string
	Log       *slog.Logger
	// Awaited is a channel that may open later. Until then its diallers complete TLS, and are refused inside
	// it. Those of release 0.5.0 take every alert of TLS for a permanent failure.
	Awaited *ChannelConfig

	TestHost uint64 // replaces Address.Host in tests
}

// maxListen is the limit on Config.Listen.
const maxListen = 32

// Endpoint is a set of listeners and the channels that share them. It is safe for concurrent use.
type Endpoint struct {
	log       *slog.Logger
	addr      Address
	ident     host.Ident
	unixErr   error
	rails     []netip.Prefix // the address and subnet of each TCP listener, if there are several
	listeners []net.Listener
	tasks     *tasks // accept loops and handshakes
	foreign   *tasks // calls of the HandleForeign function
	warn      throttle
	awaited   *ChannelConfig

	mu        sync.Mutex
	closed    bool
	channels  []*Channel
	ended     [][16]byte // the most recently closed sessions
	onForeign func(net.Conn)
}

// keepEnded is how many closed sessions an endpoint remembers.
const keepEnded = 1024

// Open starts to listen. ctx bounds only the call.
func Open(ctx context.Context, cfg Config) (_ *Endpoint, err error) {
	if len(cfg.Listen) > maxListen {
		return nil, fmt.Errorf("%d addresses to listen on: the limit is %d", len(cfg.Listen), maxListen)
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	e := &Endpoint{log: cfg.Log, tasks: newTasks(), foreign: newTasks(), awaited: cfg.Awaited}
	defer func() {
		if err != nil {
			e.shutDown()
			err = explainFiles(err)
		}
	}()
	if e.ident, err = host.Identity(); err != nil {
		return nil, err
	}
	network := hostHash(e.ident.BootID, "net", e.ident.NetNS)
	e.addr = Address{Nonce: random(), Host: network, Network: network, User: uint32(os.Geteuid()), Hostname: e.ident.Hostname}
	if err := e.listenUnix(ctx, cfg); err != nil {
		return nil, err
	}
	if len(cfg.Listen) == 0 {
		cfg.Listen = []string{""}
	}
	for _, spec := range cfg.Listen {
		l, err := listenTCP(ctx, spec, cfg.Via)
		if err != nil {
			return nil, err
		}
		e.listeners = append(e.listeners, l)
		e.addr.TCP = append(e.addr.TCP, advertised(l, cfg.Via))
	}
	e.rails = railsOf(e.addr.TCP)
	for _, l := range e.listeners {
		e.tasks.start(func() { e.accept(l) })
	}
	return e, nil
}

// listenUnix opens the Unix socket and sets Address.Host. The endpoint also works without that socket.
func (e *Endpoint) listenUnix(ctx context.Context, cfg Config) (err error) {
	name := fmt.Sprintf("@serry-%x", random())
	if cfg.SocketDir != "" {
		if e.addr.Host, err = hostOfDir(e.ident.BootID, cfg.SocketDir); err != nil {
			return err
		}
		sweep(cfg.SocketDir)
		name = cfg.SocketDir + "/" + name[1:]
	}
	if cfg.TestHost != 0 {
		e.addr.Host = cfg.TestHost
	}
	lc := net.ListenConfig{Control: fork.Control}
	l, err := lc.Listen(ctx, "unix", name)
	if outOfFiles(err) {
		return err
	}
	if err != nil {
		// Without the socket, this process counts as a separate host, so that no peer tries to map its memory or reports its death.
		e.addr.Host, e.unixErr = hostHash(e.ident.BootID, "alone "+string(e.addr.Nonce[:])), err
		e.log.Warn("cannot listen on a Unix socket; using TCP instead of shared memory", "error", err)
		return nil
	}
	e.addr.Unix, e.listeners = name, append(e.listeners, l)
	return nil
}

func random() (id [16]byte) {
	_, _ = rand.Read(id[:])
	return id
}

// Address returns what another process needs to reach this one. The caller must not modify its TCP slice.
func (e *Endpoint) Address() Address { return e.addr }

// Identity describes the process and its namespaces.
func (e *Endpoint) Identity() host.Ident { return e.ident }

// UnixErr returns the reason why Address.Unix is empty, or nil.
func (e *Endpoint) UnixErr() error { return e.unixErr }

// HandleForeign passes to fn the TCP connections that begin with neither serry's handshake nor TLS, with their first bytes unread, and
// those that stay silent for two seconds. fn runs on its own goroutine and owns the connection. Close closes the connections of the calls
// of fn that are still running, and waits for them. If fn is nil, which is the default, such connections are refused.
func (e *Endpoint) HandleForeign(fn func(net.Conn)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.closed {
		e.onForeign = fn
	}
}

// Close refuses new channels and foreign connections. Open channels go on working: the listeners close with the last of them.
// It is idempotent.
func (e *Endpoint) Close() error {
	e.mu.Lock()
	e.closed, e.onForeign = true, nil
	unused := len(e.channels) == 0
	e.mu.Unlock()
	e.foreign.stop(errEndpointClosed)
	if unused {
		e.shutDown()
	}
	return nil
}

var errEndpointClosed = closedError("the endpoint is closed")

func (e *Endpoint) shutDown() {
	for _, l := range e.listeners {
		_ = l.Close()
	}
	e.tasks.stop(device.ErrClosed)
}

func (e *Endpoint) add(c *Channel) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.closed {
		return errEndpointClosed
	}
	for _, o := range e.channels {
		if o.cfg.ID == c.cfg.ID && (o.addr.Session == c.addr.Session || !o.cfg.BySession && !c.cfg.BySession) {
			return fmt.Errorf("the endpoint at %s is already used by %q in the same role: close that first, or open another endpoint", e.addr.TCP[0], o.addr.Name)
		}
	}
	e.channels = append(e.channels, c)
	return nil
}

// remove removes a channel, and reports whether the listeners should now be closed.
func (e *Endpoint) remove(c *Channel) (last bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.channels = slices.DeleteFunc(e.channels, func(o *Channel) bool { return o == c })
	if len(e.ended) == keepEnded {
		e.ended = slices.Delete(e.ended, 0, 1)
	}
	e.ended = append(e.ended, c.addr.Session)
	return e.closed && len(e.channels) == 0
}

// find returns the channel that a hello asks for.
func (e *Endpoint) find(id, want [16]byte) (*Channel, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	anySession := want == [16]byte{} || same(want, e.addr.Nonce)
	for _, c := range e.channels {
		if same(id, c.cfg.ID) && (same(want, c.addr.Session) || anySession && !c.cfg.BySession) {
			return c, nil
		}
	}
	if slices.Contains(e.ended, want) {
		return nil, errSessionEnded
	}
	return nil, errNotHere
}
