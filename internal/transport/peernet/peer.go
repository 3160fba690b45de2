package peernet

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/rma"
)

// connectTimeout bounds Connect if its context has no deadline.
const connectTimeout = 10 * time.Second

// Peer is a connection to the channel with the same ID in another process, or in this one. Every Peer has its own sockets and must be
// closed, even after Done. It is safe for concurrent use.
type Peer struct {
	c      *Channel
	tasks  *tasks // its context is cancelled when the peer is lost or closed
	route  *router
	client *client
	start  sync.Once

	mu     sync.Mutex
	remote device.Remote
	closed bool
}

// Peer returns a Peer for the process with the given address. It never connects to a later process on the same port. It connects at the
// first Call or Done.
func (c *Channel) Peer(a Address) *Peer { return c.newPeer(newRouter(c, a, "")) }

func (c *Channel) newPeer(r *router) *Peer {
	p := &Peer{c: c, tasks: newTasks(), route: r}
	p.client = newClient(p.tasks, r)
	c.mu.Lock()
	open := c.peers != nil
	if open {
		c.peers[p] = struct{}{}
	}
	c.mu.Unlock()
	if !open {
		_ = p.Close()
	}
	return p
}

// Connect returns whichever process listens at hostport now, which may be this one. The error wraps ErrAbsent, ErrProtocol,
// ErrSecret, or the error of ctx if the process does not answer.
func (c *Channel) Connect(ctx context.Context, hostport string) (*Peer, error) {
	hostport = strings.TrimSpace(hostport)
	host, _, err := net.SplitHostPort(hostport)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %q: want host:port, or [address]:port for IPv6", hostport)
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, connectTimeout)
		defer cancel()
	}
	ctx, cancel := endWith(ctx, c.tasks.ctx)
	defer cancel()
	s, err := c.connect(ctx, hostport, host)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s: %w", hostport, err)
	}
	_ = s.Conn.SetDeadline(time.Time{})
	dialled := s.Conn.RemoteAddr().String()
	r := newRouter(c, s.Peer, dialled)
	r.serverName = host
	first := attempt{path: r.paths[slices.IndexFunc(r.paths, func(p *path) bool { return p.address == dialled })], stream: s}
	p := c.newPeer(r)
	p.start.Do(func() { p.run(first) })
	return p, nil
}

// connect dials and runs the handshake, and retries if the other side hangs up. A serry process hangs up when it is exiting or has too many
// pending handshakes, but a server that does so three times is taken to speak another protocol.
func (c *Channel) connect(ctx context.Context, hostport, host string) (*Stream, error) {
	for hangUps := 0; ; {
		s, err := c.dialStream(ctx, c.opening(kindCalls, [16]byte{}, host), func() (net.Conn, error) {
			return Dial(ctx, "tcp", hostport)
		})
		switch {
		case err == nil:
			return s, nil
		case ctx.Err() != nil, errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, context.DeadlineExceeded):
		case !HungUp(err):
			return nil, err
		case hangUps == 2:
			return nil, refusal(Foreign, "it is not a serry process: it closes the connection instead of answering")
		default:
			hangUps++
		}
		if !pause(ctx, 10*time.Millisecond) {
			return nil, fmt.Errorf("no answer: %w", context.Cause(ctx))
		}
	}
}

// endWith returns a context that also ends with other.
func endWith(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if other.Err() != nil {
		cancel(context.Cause(other))
	}
	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return ctx, func() { stop(); cancel(nil) }
}

// Address returns the peer's address. If the Peer was created without a session, the first handshake fills in the channel's fields.
func (p *Peer) Address() Address { return p.route.address() }

// Call runs the peer's handler of a method at most once, and returns its response. The error is a *HandlerError, or wraps Err or
// the error of ctx. Without a deadline in ctx, the call ends after 30 seconds. The request is copied.
func (p *Peer) Call(ctx context.Context, method uint16, request []byte) ([]byte, error) {
	return p.CallWithin(ctx, method, request, 0)
}

// CallWithin is Call for a handler that must answer within handlerTime, unless that is 0. The request and the
// response may take until the end of ctx to travel.
func (p *Peer) CallWithin(ctx context.Context, method uint16, request []byte, handlerTime time.Duration) ([]byte, error) {
	p.watch()
	return p.client.call(ctx, method, request, handlerTime)
}

// SinceAnswer returns the time since a byte of any response has arrived. Pongs do not count, because a peer whose
// handlers hang sends those too.
func (p *Peer) SinceAnswer() time.Duration {
	p.client.mu.Lock()
	defer p.client.mu.Unlock()
	return time.Since(p.client.answered)
}

// OpenStream opens a stream of a kind that the peer's channel handles, over the first path that answers. Its connection has no
// deadline, and belongs to the caller.
func (p *Peer) OpenStream(ctx context.Context, kind Kind) (*Stream, error) {
	ctx, cancel := endWith(ctx, p.tasks.ctx)
	defer cancel()
	a := p.route.race(ctx, kind, nil)
	return a.stream, a.err
}

func (p *Peer) watch() { p.start.Do(func() { p.run(attempt{}) }) }

// run starts the goroutine that keeps a connection open until the peer ends. It starts with first.stream, if that is set.
func (p *Peer) run(first attempt) {
	if !p.tasks.start(func() { p.client.run(first); p.closeRemote() }) && first.stream != nil {
		abort(first.stream.Conn)
	}
}

// Done returns a channel that is closed when the peer's process has exited, restarted or closed its Channel, and by Close. A peer that
// merely stops answering never closes it. A refused handshake closes it too, although the process may still run: see Err.
func (p *Peer) Done() <-chan struct{} {
	p.watch()
	return p.tasks.ctx.Done()
}

// Err returns nil until Done is closed. After that the error wraps device.ErrLost, or device.ErrClosed if this side closed the Peer.
// The peer has certainly ended only if the error also wraps ErrAbsent or ErrProtocol.
func (p *Peer) Err() error { return context.Cause(p.tasks.ctx) }

// Remote returns one-sided access to the regions of the peer's channel. Every call returns the same value, which is closed when Done is.
func (p *Peer) Remote() device.Remote {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.remote == nil {
		p.remote = p.newRemote()
		if p.closed {
			_ = p.remote.Close()
		}
	}
	return p.remote
}

func (p *Peer) newRemote() device.Remote {
	a, own := p.Address(), &p.c.addr
	if a.Session == own.Session || a.Session == [16]byte{} && a.Nonce == own.Nonce {
		return rma.NewLocal(p.c.regions)
	}
	to := rma.Route{Peer: a.String()}
	for _, path := range p.route.paths {
		way := rma.Path{Name: path.address, Dial: func(ctx context.Context) (net.Conn, error) { return p.dialRMA(ctx, path) }}
		if path.network == "unix" {
			to.SameHost = &way
		} else {
			to.Network = append(to.Network, way)
		}
	}
	return rma.NewRemote(to, p.c.cfg.RMA)
}

func (p *Peer) dialRMA(ctx context.Context, path *path) (net.Conn, error) {
	ctx, cancel := endWith(ctx, p.tasks.ctx)
	defer cancel()
	s, err := p.route.open(ctx, path, kindRMA)
	switch {
	case err == nil:
		return s.Conn, nil
	case p.Err() != nil:
		return nil, p.Err()
	case final(err):
		return nil, lostError{err}
	}
	return nil, err
}

func (p *Peer) closeRemote() {
	p.mu.Lock()
	remote := p.remote
	p.closed = true
	p.mu.Unlock()
	if remote != nil {
		_ = remote.Close()
	}
}

// Close ends the peer's calls and connections. It is idempotent.
func (p *Peer) Close() error {
	p.tasks.stop(errChannelClosed)
	p.closeRemote()
	p.c.mu.Lock()
	defer p.c.mu.Unlock()
	delete(p.c.peers, p)
	return nil
}
