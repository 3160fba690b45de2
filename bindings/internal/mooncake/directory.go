package mooncake

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/transfer"
)

var errPrivate = errors.New("SERRY_SECRET or SERRY_SECRET_FILE is set, so only serry engines with the same secret can be peers")

// peer is an immutable snapshot of another engine's address and registered buffers. Exactly one of native and foreign is set.
type peer struct {
	addr    string              // the address of its handshake port
	native  *transfer.Peer      // set for a serry engine
	foreign *tcpproto.Initiator // set for a Mooncake engine
	buffers layout
	first   uint64    // the address of the buffer that it has registered first, or 0
	listed  time.Time // when a serry engine's buffers arrived; their keys are older
}

// directory looks peers up by name, and caches the results. It is safe for concurrent use.
type directory struct {
	settings
	native *transfer.Engine
	names  *metadata.Client // nil without a metadata server, where names are addresses
	self   *host

	mu    sync.RWMutex
	known map[string]*peer
}

func (d *directory) cached(name string) *peer {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.known[name]
}

// replace caches p under name, or removes the entry if p is nil. It closes the old entry's idle connections to a Mooncake engine.
func (d *directory) replace(name string, p *peer) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if old := d.known[name]; old != nil && old.foreign != nil {
		old.foreign.Close()
	}
	delete(d.known, name)
	if p != nil {
		d.known[strings.Clone(name)] = p
	}
}

func (d *directory) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, p := range d.known {
		if p.foreign != nil {
			p.foreign.Close()
		}
	}
	clear(d.known)
}

// refresh fetches the registered buffers of the engine that currently has the name, and updates the cache.
func (d *directory) refresh(ctx context.Context, name string) (p *peer, err error) {
	if old := d.cached(name); old != nil && old.native != nil {
		p, err = listRegions(ctx, old.addr, old.native)
		if err != nil && ctx.Err() != nil { // no time is left for a new lookup
			d.replace(name, nil)
			return nil, fmt.Errorf("the peer does not answer: %w", err)
		}
	}
	if p == nil && d.names == nil {
		p, err = d.byAddress(ctx, name)
	} else if p == nil {
		p, err = d.byName(ctx, name)
	}
	d.replace(name, p)
	return p, err
}

func (d *directory) byAddress(ctx context.Context, name string) (*peer, error) {
	address, port := splitName(name, true)
	if address == "" || strings.ContainsAny(address, "/ ") || badPort(address) {
		return nil, fmt.Errorf("%w: without a metadata server, a peer's name is its host:port, with a port up to 65535", ErrInvalid)
	}
	addr := joinName(address, cmp.Or(port, d.handshakePort))
	if d.private {
		return d.connect(ctx, addr)
	}
	// Mooncake's handshake comes first, because both kinds of engine understand it.
	s, err := tcpproto.ExchangeSegments(ctx, addr, d.self.summary(d.self.address))
	switch {
	case err == nil && s.Serry:
		return d.connect(ctx, addr)
	case err == nil:
		return d.foreign(addr, address, s), nil
	case errors.Is(err, tcpproto.ErrUnreachable), errors.Is(err, context.DeadlineExceeded):
		return nil, err
	}
	p, nativeErr := d.connect(ctx, addr) // it may be a serry engine with a secret, or a plain transfer.Engine
	if errors.Is(nativeErr, transfer.ErrProtocol) {
		return nil, err
	}
	return p, nativeErr
}

func (d *directory) byName(ctx context.Context, name string) (*peer, error) {
	text, err := d.names.Get(ctx, d.keys.Location(name))
	if err != nil {
		return nil, err
	}
	l, err := tcpproto.DecodeLocation(text)
	switch {
	case err != nil:
		return nil, err
	case l.Serry != "":
		p, err := d.connect(ctx, l.Addr())
		if err == nil && p.native.Name() != name {
			return nil, fmt.Errorf("the engine has exited, and %q now has its address %s", p.native.Name(), l.Addr())
		}
		return p, err
	case d.private:
		return nil, errPrivate
	}
	if text, err = d.names.Get(ctx, d.keys.Segment(name)); err != nil {
		return nil, err
	}
	s, err := tcpproto.DecodeSegment(text)
	if err != nil {
		return nil, err
	}
	return d.foreign(l.Addr(), strings.Trim(cmp.Or(s.DataHost, l.Host), "[]"), s), nil
}

func (d *directory) connect(ctx context.Context, addr string) (*peer, error) {
	native, err := d.native.Connect(ctx, addr)
	if d.private && errors.Is(err, transfer.ErrProtocol) {
		return nil, fmt.Errorf("%w; %w", err, errPrivate)
	} else if err != nil {
		return nil, err
	}
	return listRegions(ctx, addr, native)
}

func listRegions(ctx context.Context, addr string, native *transfer.Peer) (*peer, error) {
	regions, err := native.Regions(ctx)
	if err != nil {
		return nil, err
	}
	p := &peer{addr: addr, native: native, listed: time.Now()}
	for _, r := range regions {
		p.first, p.buffers = cmp.Or(p.first, r.Addr), append(p.buffers, buffer{addr: r.Addr, size: r.Size, key: r.Key})
	}
	p.buffers.sort()
	return p, nil
}

func (d *directory) foreign(addr, dataHost string, s tcpproto.Segment) *peer {
	p := &peer{addr: addr, foreign: tcpproto.NewInitiator(joinName(dataHost, int(s.DataPort)), min(s.Version, d.version), d.lanes)}
	for _, b := range s.Buffers {
		p.first, p.buffers = cmp.Or(p.first, b.Addr), append(p.buffers, buffer{addr: b.Addr, size: b.Length})
	}
	p.buffers.sort()
	return p
}

// mayBeRunning reports whether the engine that published a location under name may still be running. An engine that accepts the connection but
// does not answer counts as running, because it may only be suspended.
func (d *directory) mayBeRunning(ctx context.Context, name string, l tcpproto.Location) bool {
	ctx, cancel := context.WithTimeout(ctx, d.timeout/2)
	defer cancel()
	s, err := tcpproto.ExchangeSegments(ctx, l.Addr(), d.self.summary(d.self.address))
	switch {
	case err == nil:
		return s.Name == name
	case errors.Is(err, tcpproto.ErrUnreachable):
		return false
	case l.Serry == "": // with a metadata server, Mooncake answers only probes, which do not reveal its name
		err := tcpproto.Probe(ctx, l.Addr())
		return err == nil || errors.Is(err, context.DeadlineExceeded)
	}
	native, err := d.native.Connect(ctx, l.Addr()) // an engine with a secret answers only serry's protocol
	if err != nil {
		return !errors.Is(err, transfer.ErrProtocol) && !errors.Is(err, transfer.ErrPeerLost)
	}
	return native.Name() == name
}
