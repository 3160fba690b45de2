package mesh

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// stop tells all peers that this mesh is closing, and ends the loop.
func (l *loop) stop() {
	l.do(func() {
		for _, p := range l.byID {
			h := wire.Header{Kind: wire.KindHello, Op: opBye, World: l.m.cfg.World}
			_ = p.base.SendHeader(h, nil, nil)
		}
		// Give the peers time to read everything and close their side. Closing a socket with unread data would reset the connection.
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

// closeTimeout returns how long Close waits for the peers to close their side. The last frames may carry the view without this process,
// which a peer can learn from nobody else if the others leave too.
//
// A responsive peer on another host gets time for several retransmissions: its next heartbeat would reset a closed socket, and the kernel
// would drop the remaining bytes. An RDMA adapter drops them at once, so a rail with unsent data also gets more time.
func (l *loop) closeTimeout() time.Duration {
	for _, p := range l.remotePeers {
		if !p.silent.Load() && p.base.Down() == nil {
			return max(2*l.m.cfg.HeartbeatLimit, time.Second)
		}
	}
	for _, p := range l.byID {
		if c := p.rail.conn.Load(); c != nil {
			if done, err := c.Flushed(); err == nil && (!done || p.base.Pending()) {
				return time.Second
			}
		}
	}
	return 100 * time.Millisecond
}

// drainLinks writes queued frames, discards incoming ones, and half-closes the flushed links. It reports whether any link is still open.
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
