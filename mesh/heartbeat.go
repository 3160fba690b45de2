package mesh

import (
	"log/slog"
	"strings"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// beat is the liveness of peers of other hosts: a counter goes to each every HeartbeatEvery, any byte counts as heard,
// and silence for HeartbeatLimit is reported. Time in which the loop itself did not run counts for nobody: a starved
// observer distrusts itself (Lifeguard's local health).
type heartbeater struct {
	next   time.Duration // when there is something to do; 0: there is nobody on another host
	send   time.Duration // when the next round is due
	now    time.Duration // of this turn
	n      uint64
	silent silenceLog
}

// mute is who has fallen silent and was not logged yet. A host that is gone takes all its processes along, within a heartbeat
// of each other: that is one line.
type silenceLog struct {
	names []string
	at    time.Duration // when to log it
}

func (m *silenceLog) add(name string, now, every time.Duration) {
	if len(m.names) == 0 {
		m.at = now + every
	}
	m.names = append(m.names, name)
}

// tell logs them when it is time; last: now.
func (m *silenceLog) flush(log *slog.Logger, now, limit time.Duration, last bool) {
	if len(m.names) > 0 && (last || now >= m.at) {
		log.Warn("no heartbeat from ranks on other hosts", "silent", strings.Join(m.names, ", "), "for", limit)
		m.names = nil
	}
}

func (b *heartbeater) start(l *loop) {
	if b.next == 0 {
		b.next = l.m.Now()
	}
}

// late notices that the loop should have been here earlier: it did not run, or its handler took long.
func (b *heartbeater) discountDelay(l *loop, now time.Duration) {
	b.now = now
	if b.next == 0 {
		return
	}
	if d := now - b.next; d > l.m.cfg.HeartbeatEvery {
		for _, p := range l.remotePeers {
			p.excuse(d, now)
		}
		b.next = now
	}
}

// heard records a whole frame.
func (b *heartbeater) onFrame(l *loop, p *Peer) {
	p.onFrame(b.now)
	b.clearSilent(l, p)
}

// revive takes a Silent back, after a sign of life.
func (b *heartbeater) clearSilent(l *loop, p *Peer) {
	if p.silent.Load() && !p.stalled(b.now) {
		p.silent.Store(false)
		l.needsTick = true
		l.h.Heard(p)
	}
}

// opEcho marks a heartbeat that asks for a padded one in return.
const opEcho = 1

// padding fills several packets of any MTU.
var padding [32 << 10]byte

// sendPadded tests the path with a large heartbeat. Large data may travel by one-sided access, on other connections, while the link
// carries only small frames. If the path drops large packets, the link now stalls too, which ends in an eviction.
func (p *Peer) sendPadded(op uint8) {
	if p.mem == nil {
		_ = p.base.SendHeader(wire.Header{Kind: wire.KindHeartbeat, Op: op, Length: uint32(len(padding))}, padding[:], nil)
	}
}

// run is the end of a turn.
func (b *heartbeater) run(l *loop) {
	if b.next == 0 {
		return
	}
	now := l.m.Now()
	b.discountDelay(l, now)
	if now < b.next {
		return
	}
	if len(l.remotePeers) == 0 && l.onRails() == 0 {
		b.silent.flush(l.m.log, now, l.m.cfg.HeartbeatLimit, true)
		b.next = 0
		return
	}
	round := now >= b.send
	if round {
		b.n++
		b.send = now + l.m.cfg.HeartbeatEvery
		l.checkRails()
	}
	b.next = b.send
	for i := 0; i < len(l.remotePeers); i++ {
		p := l.remotePeers[i]
		switch {
		case !round:
		case p.link == p.base:
			p.base.Beat(wire.KindHeartbeat, b.n)
		case p.base.Down() == nil:
			_ = p.link.Send(&device.Frame{Header: wire.Header{Kind: wire.KindHeartbeat, Seq: b.n, World: l.m.cfg.World}})
		}
		if round {
			l.maintainLifeline(p, now)
		}
		b.checkPeer(l, p)
	}
	b.silent.flush(l.m.log, now, l.m.cfg.HeartbeatLimit, false)
}

// judge reports a peer that has fallen silent, and replaces a connection on which nothing arrives: after an outage, TCP may wait
// much longer for its next retransmission.
func (b *heartbeater) checkPeer(l *loop, p *Peer) {
	if p.endPeriod(b.now) && b.now-p.attachedAt > p.limit/2 {
		defer l.reconnect(p)
	}
	switch {
	case p.silent.Load():
		return
	case p.stalled(b.now):
		l.m.log.Warn("the link to a rank passes heartbeats but no data; check that the MTU is the same along its path", "peer", p.name, "at", p.address.TCP)
	case p.mute(b.now):
		b.silent.add(p.name, b.now, l.m.cfg.HeartbeatEvery)
	default:
		b.next = min(b.next, p.heard+p.limit+1) // not only with the next round
		return
	}
	p.silent.Store(true)
	l.h.Silent(p)
}
