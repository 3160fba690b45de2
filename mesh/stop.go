package mesh

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// stop says goodbye and ends the loop.
func (l *loop) stop() {
	l.do(func() {
		for _, p := range l.byID {
			h := wire.Header{Kind: wire.KindHello, Op: opBye, World: l.m.cfg.World}
			_ = p.base.SendHeader(h, nil, nil)
		}
		// Peers get a moment to read it all and close in turn: what we have not read would reset the connection.
		for start := time.Now(); l.drainLinks() && time.Since(start) < l.closeTimeout(); {
			time.Sleep(time.Millisecond)
		}
		for _, p := range l.byID {
			p.ended.Store(true)
			p.base.Close()
			l.unwatch(p)
		}
		for _, p := range l.evicted {
			l.releaseEvicted(p)
		}
		l.ended = true
	})
	<-l.done
	l.watch.Close()
	l.mu.Lock()
	l.ending, l.todo = true, nil
	l.mu.Unlock()
}

// farewell returns how long Close waits for peers to close in turn. The kernel sends the rest of a socket's bytes after its Close, but
// an adapter drops them, so that gets more time.
func (l *loop) closeTimeout() time.Duration {
	for _, p := range l.byID {
		if c := p.rail.conn.Load(); c != nil {
			if done, err := c.Flushed(); err == nil && (!done || p.base.Pending()) {
				return time.Second
			}
		}
	}
	return 100 * time.Millisecond
}

// waiting says whether a peer has not closed yet.
func (l *loop) drainLinks() bool {
	some := false
	l.hubs.poll()
	for _, p := range l.byID {
		if c := p.rail.conn.Load(); c != nil {
			if _, ended := c.readSocket(); ended {
				c.End()
			}
		}
		_, _ = p.base.Poll(func(*device.Frame) {})
		if p.base.Pending() {
			some = true
		} else if p.base.CloseWrite() {
			some = true
		}
	}
	return some
}
