package mesh

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/fork"
)

// Limits on the connections of one listener that have not proved the world's key yet.
const (
	maxUnproved  = 256
	silentGrace  = 250 * time.Millisecond // before one that has sent no valid hello may be closed to make room
	greetedGrace = time.Second            // the same for one that has
)

// unproved holds the accepted connections that are not authenticated yet. When it is full, the oldest makes room for a new one,
// so idle connections cannot keep ranks out. A rank whose connection is closed at this stage dials again.
type unproved struct {
	mu    sync.Mutex
	conns []*incoming // oldest first
}

type incoming struct {
	net.Conn
	since   time.Time
	greeted atomic.Bool // its hello names this world and this process
}

// add waits for room. It returns nil if ctx ends first.
func (u *unproved) add(ctx context.Context, c net.Conn) *incoming {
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

func (u *unproved) tryAdd(c net.Conn) *incoming {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.conns) >= maxUnproved {
		i := slices.IndexFunc(u.conns, func(in *incoming) bool { return !in.greeted.Load() && time.Since(in.since) > silentGrace })
		if i < 0 && time.Since(u.conns[0].since) < greetedGrace {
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

func (u *unproved) remove(in *incoming) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.conns = slices.DeleteFunc(u.conns, func(x *incoming) bool { return x == in })
}

// throttle lets one warning through every few seconds.
type throttle struct{ next atomic.Int64 }

func (t *throttle) level(now time.Duration) slog.Level {
	if next := t.next.Load(); int64(now) >= next && t.next.CompareAndSwap(next, int64(now+5*time.Second)) {
		return slog.LevelWarn
	}
	return slog.LevelDebug
}

// accept serves a listener.
func (m *Mesh) accept(l net.Listener) {
	var pending unproved
	var warn throttle
	for {
		c, err := l.Accept()
		if err != nil {
			if m.ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return
			}
			text := "mesh: cannot accept a connection"
			if errors.Is(err, syscall.EMFILE) {
				text += "; raise the limit on open files (ulimit -n)"
			}
			m.log.Log(m.ctx, warn.level(m.Now()), text, "error", err)
			select {
			case <-time.After(50 * time.Millisecond):
			case <-m.ctx.Done():
				return
			}
			continue
		}
		fork.Accepted(c)
		in := pending.add(m.ctx, c)
		if in == nil {
			_ = c.Close()
			return
		}
		m.spawn(func() {
			defer pending.remove(in)
			err := m.accepted(c, func() { in.greeted.Store(true) }, func() { pending.remove(in) })
			// The dialling side retries or reports every other failure, and gives up handshakes in normal operation.
			if r := (*RefusedError)(nil); errors.As(err, &r) && r.misconfigured {
				m.log.Log(m.ctx, warn.level(m.Now()), "mesh: refused a connection", "from", c.RemoteAddr().String(), "error", err)
			} else if err != nil && err != errBusy && err != errOneStream && m.ctx.Err() == nil {
				m.log.Debug("mesh: an incoming handshake did not complete", "from", c.RemoteAddr().String(), "error", err)
			}
		})
	}
}
