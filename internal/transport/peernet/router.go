package peernet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

const (
	dialTimeout = 2 * time.Second        // the limit of one attempt to connect, without the handshake
	dialStagger = 150 * time.Millisecond // the delay before the next path is tried in parallel
	goneGrace   = time.Second            // after one path reports the peer gone, how long others may still reach it
)

// path is one address at which a peer can be dialled.
type path struct {
	network, address string
	source           netip.Addr  // the local address; if invalid, the kernel chooses
	worked           atomic.Bool // a handshake with the peer has succeeded on this path
}

// router holds the paths to one session of another process, and opens streams over them.
type router struct {
	c          *Channel
	paths      []*path // the Unix socket first, if it can be used
	serverName string  // the server name for TLS; if empty, each path's host is used

	mu   sync.Mutex
	addr Address // its Session is set by the first handshake at the latest
}

// newRouter chooses the paths to a. dialled, if not empty, is a TCP address at which that process has just been reached.
func newRouter(c *Channel, a Address, dialled string) *router {
	r, own := &router{c: c, addr: a}, &c.addr
	if a.Unix != "" && a.Host == own.Host && a.User == own.User && !a.OnlyTCP && !own.OnlyTCP {
		r.paths = append(r.paths, &path{network: "unix", address: a.Unix})
	}
	tcp := a.TCP
	if dialled != "" && !slices.Contains(tcp, dialled) {
		tcp = []string{dialled} // the peer is behind NAT, so its advertised addresses are useless here
	}
	for i, t := range tcp {
		at, _ := netip.ParseAddrPort(t)
		if at.Addr().IsLoopback() && a.Network != own.Network && t != dialled {
			continue
		}
		p := &path{network: "tcp", address: t, source: sourceFor(c.e.rails, at.Addr(), i)}
		p.worked.Store(t == dialled)
		r.paths = append(r.paths, p)
	}
	return r
}

func (r *router) address() Address {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.addr
}

// open dials one path once, and runs the handshake.
func (r *router) open(ctx context.Context, p *path, kind Kind) (*Stream, error) {
	a := r.address()
	host, _, _ := net.SplitHostPort(p.address)
	o := r.c.opening(kind, cmp.Or(a.Session, a.Nonce), cmp.Or(r.serverName, host))
	s, err := r.c.dialStream(ctx, o, func() (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, dialTimeout)
		defer cancel()
		return dialFrom(ctx, p.network, p.address, p.source)
	})
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.addr.Session == [16]byte{} {
		r.addr = s.Peer
	}
	if r.addr.Session != s.Peer.Session {
		abort(s.Conn)
		return nil, errSessionEnded
	}
	p.worked.Store(true)
	_ = s.Conn.SetDeadline(time.Time{})
	return s, nil
}

// attempt is the outcome of router.open.
type attempt struct {
	path   *path
	stream *Stream
	err    error
}

// race dials the paths with staggered starts, with avoid last, and returns the first stream that opens. The error is a lostError if the
// peer is gone. That is concluded if all paths report it gone, or if a path that has worked before does and no other reaches the peer
// within goneGrace.
func (r *router) race(ctx context.Context, kind Kind, avoid *path) attempt {
	if len(r.paths) == 0 {
		a := r.address()
		return attempt{err: lostError{fmt.Errorf("it listens only on loopback on another host (%s); make it listen on an interface that connects the hosts", a.Hostname)}}
	}
	ctx, cancel := context.WithCancel(ctx)
	results, running := make(chan attempt), 0
	defer func() {
		for cancel(); running > 0; running-- {
			if late := <-results; late.err == nil {
				abort(late.stream.Conn)
			}
		}
	}()
	i := slices.Index(r.paths, avoid) + 1
	todo := slices.Concat(r.paths[i:], r.paths[:i])
	var errs []error
	var gone error
	var grace <-chan time.Time
	for len(todo) > 0 || running > 0 {
		var stagger <-chan time.Time
		if len(todo) > 0 {
			p := todo[0]
			todo, running, stagger = todo[1:], running+1, time.After(dialStagger)
			go func() {
				defer bug.Caught()
				s, err := r.open(ctx, p, kind)
				results <- attempt{p, s, err}
			}()
		}
		select {
		case <-stagger:
		case <-grace:
			return attempt{err: lostError{gone}}
		case a := <-results:
			running--
			if a.err == nil {
				return a
			}
			if refusedFor(a.err, Ended) {
				return attempt{err: lostError{a.err}}
			}
			errs = append(errs, a.err)
			if gone == nil && final(a.err) && a.path.worked.Load() {
				gone, grace = a.err, time.After(goneGrace)
			}
		}
	}
	if i := slices.IndexFunc(errs, func(err error) bool { return !final(err) }); i >= 0 && gone == nil {
		return attempt{err: errors.Join(errs...)}
	}
	// Callers take ErrAbsent and ErrProtocol as proof of an exit, so a path on which the peer may have refused us outranks those.
	mayRun := func(err error) bool { return !errors.Is(err, ErrAbsent) && !errors.Is(err, ErrProtocol) }
	if i := slices.IndexFunc(errs, mayRun); i >= 0 && gone == nil {
		return attempt{err: lostError{errs[i]}}
	}
	return attempt{err: lostError{cmp.Or(gone, errs[len(errs)-1])}}
}
