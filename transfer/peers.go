package transfer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Connect returns the Peer that has published name, or else the one that listens at name, taken as "host:port". A Peer stands for one
// process, and is cached while that process lives. Call Connect for each batch to follow a peer that restarts.
func (e *Engine) Connect(ctx context.Context, name string) (*Peer, error) {
	name = strings.TrimSpace(name)
	if p := e.peers.cached(name); p != nil && !p.timedOut.Load() && !e.peers.moved(ctx, p) {
		return p, nil
	}
	var r singleflight.Result
	select {
	case r = <-e.peers.connecting.DoChan(name, func() (any, error) { return e.peers.connect(name) }):
	case <-ctx.Done():
		r.Err = fmt.Errorf("%w; the peer has not answered", contextError(ctx))
	}
	if r.Err != nil {
		return nil, fmt.Errorf("transfer: connect to %q: %w", name, r.Err)
	}
	return r.Val.(*Peer), nil
}

// peers is an engine's cache of connected peers.
type peers struct {
	engine     *Engine
	connecting singleflight.Group
	watchers   sync.WaitGroup

	mu     sync.RWMutex
	byName map[string]*Peer // nil after close
}

func (x *peers) init(e *Engine) { x.engine, x.byName = e, map[string]*Peer{} }

func (x *peers) cached(name string) *Peer {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if p := x.byName[name]; p != nil && p.ctx.Err() == nil {
		return p
	}
	return nil
}

func (x *peers) all() []*Peer {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return slices.Collect(maps.Values(x.byName))
}

// A cached name is looked up again after nameAge, with a timeout of recheckTimeout. If the metadata service does not answer, the next
// lookup is postponed by recheckPause.
const (
	nameAge        = time.Second
	recheckTimeout = 250 * time.Millisecond
	recheckPause   = 10 * time.Second
)

// moved reports whether another process has taken over a peer's name. That can happen if the peer did not answer for a while.
func (x *peers) moved(ctx context.Context, p *Peer) bool {
	last := p.lookedUp.Load()
	if last == 0 || host.Nanotime()-last < int64(nameAge) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, recheckTimeout)
	defer cancel()
	a, err := x.engine.directory.lookup(ctx, p.key)
	if err == nil && a.Session != p.link.Address().Session {
		return true
	}
	now := host.Nanotime()
	if err != nil && !errors.Is(err, metadata.ErrNotFound) {
		now += int64(recheckPause)
	}
	p.lookedUp.Store(now)
	return false
}

// connect resolves a name and connects to its current owner. It returns the cached Peer if that is the same process.
func (x *peers) connect(name string) (_ *Peer, err error) {
	defer bug.Returned(&err)
	ctx, cancel := context.WithTimeout(x.engine.ctx, x.engine.settings.Timeout)
	defer cancel()
	link, err := x.resolve(ctx, name)
	if err != nil {
		return nil, classify(ctx, err)
	}
	if old := x.cached(name); old != nil && old.link.Address().Session == link.Address().Session {
		old.timedOut.Store(false)
		return old, link.Close()
	} else if old != nil {
		old.end(fmt.Errorf("%w: another process has taken its name", ErrPeerLost))
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.byName == nil {
		_ = link.Close()
		return nil, ErrClosed
	}
	p := newPeer(x.engine, name, link)
	if x.engine.directory != nil {
		p.lookedUp.Store(host.Nanotime())
	}
	x.byName[name] = p
	x.watchers.Go(func() {
		defer bug.Caught()
		x.watch(p)
	})
	return p, nil
}

func (x *peers) resolve(ctx context.Context, name string) (*peernet.Peer, error) {
	e := x.engine
	if err := checkName(name); err != nil || name == "" {
		return nil, fmt.Errorf("%w: want the name of an engine, or host:port", ErrInvalid)
	}
	_, _, notAddress := net.SplitHostPort(name)
	if e.directory == nil && notAddress != nil {
		return nil, fmt.Errorf("%w: want host:port, with an IPv6 address in brackets; names need a metadata service", ErrInvalid)
	}
	if e.directory != nil {
		address, err := e.directory.lookup(ctx, name)
		switch {
		case err == nil:
			link := e.channel.Peer(address)
			if _, err := link.Call(ctx, methodPing, nil); err != nil {
				_ = link.Close()
				return nil, err
			}
			return link, nil
		case notAddress != nil && errors.Is(err, metadata.ErrNotFound):
			return nil, fmt.Errorf("%w: the metadata service has no engine with this name", ErrPeerLost)
		case notAddress != nil:
			return nil, classified{err, ErrUnreachable}
		}
	}
	return e.channel.Connect(ctx, name)
}

// watch releases a peer when its process ends or it is closed.
func (x *peers) watch(p *Peer) {
	select {
	case <-p.link.Done():
		p.end(classify(context.Background(), p.link.Err()))
	case <-p.ctx.Done():
	}
	_ = p.link.Close()
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.byName[p.key] == p {
		delete(x.byName, p.key)
	}
}

// close empties the cache and waits until all peers are released. The caller has canceled the engine's context, which ends them.
func (x *peers) close() {
	x.mu.Lock()
	x.byName = nil
	x.mu.Unlock()
	x.watchers.Wait()
}
