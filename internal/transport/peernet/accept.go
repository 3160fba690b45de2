package peernet

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

// Limits on a listener's connections that are not authenticated yet.
const (
	maxUnproved  = 256
	silentGrace  = 250 * time.Millisecond // a connection without a valid hello may be closed to make room after this time
	greetedGrace = time.Second            // the same for a connection that has sent a valid hello
)

// pendingHandshakes holds the accepted connections that are not authenticated yet. When it is full, the oldest makes room for a new one,
// so idle connections cannot keep peers out. A peer whose connection is closed at this stage dials again.
type pendingHandshakes struct {
	mu    sync.Mutex
	conns []*incoming // oldest first

	maxStall time.Duration // lengthens greetedGrace; only the goroutine that adds connections uses it
}

// incoming is an accepted connection whose handshake is in progress.
type incoming struct {
	net.Conn
	since   time.Time
	greeted atomic.Bool // its hello names a channel of this endpoint
}

// add adds c to the set, and waits for room if necessary. It returns nil if ctx ends first.
func (u *pendingHandshakes) add(ctx context.Context, c net.Conn) *incoming {
	for {
		if in := u.tryAdd(c); in != nil {
			return in
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return nil
		}
	}
}

func (u *pendingHandshakes) tryAdd(c net.Conn) *incoming {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.conns) >= maxUnproved {
		i := slices.IndexFunc(u.conns, func(in *incoming) bool { return !in.greeted.Load() && time.Since(in.since) > silentGrace })
		if i < 0 && time.Since(u.conns[0].since) < max(greetedGrace, u.maxStall) {
			return nil
		}
		i = max(i, 0)
		_ = u.conns[i].Close()
		u.conns = slices.Delete(u.conns, i, i+1)
	}
	in := &incoming{Conn: c, since: time.Now()}
	u.conns = append(u.conns, in)
	return in
}

func (u *pendingHandshakes) remove(in *incoming) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.conns = slices.DeleteFunc(u.conns, func(x *incoming) bool { return x == in })
}

// throttle lets one warning through every few seconds.
type throttle struct {
	mu   sync.Mutex
	last time.Time
}

func (t *throttle) level() slog.Level {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.last) < 5*time.Second {
		return slog.LevelDebug
	}
	t.last = time.Now()
	return slog.LevelWarn
}

// accept serves a listener.
func (e *Endpoint) accept(l net.Listener) {
	ctx := e.tasks.ctx
	var pending pendingHandshakes
	for {
		c, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			e.log.Log(ctx, e.warn.level(), "cannot accept a connection", "error", explainFiles(err))
			if !pause(ctx, 50*time.Millisecond) {
				return
			}
			continue
		}
		fork.Accepted(c)
		pending.maxStall = e.maxStall()
		in := pending.add(ctx, c)
		if in == nil {
			_ = c.Close()
			return
		}
		e.tasks.serve(c, func() {
			serve, err := e.greet(in)
			pending.remove(in)
			if err == nil {
				serve()
				return
			}
			// Warn only of misconfiguration. The dialler retries or reports all other failures, and abandons handshakes in normal
			// operation.
			if refusedFor(err, Mismatch) || refusedFor(err, WrongKey) {
				e.log.Log(ctx, e.warn.level(), "refused a connection", "from", c.RemoteAddr().String(), "error", err)
			} else if ctx.Err() == nil {
				e.log.Debug("an incoming handshake did not complete", "from", c.RemoteAddr().String(), "error", err)
			}
			_ = c.Close()
		})
	}
}

// maxStall returns the longest MaxStall of all channels. It holds for a connection that has not named its channel yet.
func (e *Endpoint) maxStall() (longest time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, c := range e.channels {
		longest = max(longest, c.cfg.MaxStall)
	}
	return longest
}

// greet identifies the protocol and the channel of a new connection, and authenticates it. The returned function passes the connection to
// its handler.
func (e *Endpoint) greet(in *incoming) (serve func(), err error) {
	c := in.Conn
	var used protection
	_ = c.SetDeadline(time.Now().Add(max(helloTimeout, e.maxStall())))
	if tcp, ok := c.(*net.TCPConn); ok {
		proto, err := sniff(tcp)
		e.mu.Lock()
		fn := e.onForeign
		e.mu.Unlock()
		switch {
		case fn != nil && (proto == protoForeign || errors.Is(err, os.ErrDeadlineExceeded)):
			_ = tcp.SetDeadline(time.Time{})
			return func() { e.foreign.serve(tcp, func() { fn(tcp) }) }, nil
		case err != nil:
			return nil, err
		case proto == protoTLS:
			if c, used, err = e.acceptTLS(tcp); err != nil {
				return nil, err
			}
		}
	}
	s := newStream(e.tasks.ctx, c)
	ch, err := s.accept(e, used, func() { in.greeted.Store(true) })
	if err != nil {
		return nil, err
	}
	return func() { ch.serve(s) }, nil
}

// pause waits for d, and reports whether ctx is still live.
func pause(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
