package mesh

import (
	"bytes"
	"time"

	"github.com/serry-project/serry/internal/base/coredump"
)

// dumpWatch finds peers on this host that dump core. The kernel reports their deaths only after the dump, which can take
// minutes. No event announces it, so each process looks at two of them now and then: its successor by nonce, and one in turn.
// loop.runMu guards it.
type dumpWatch struct {
	next    time.Duration // 0: there is no peer on this host
	turn    uint64        // the id of the last peer whose turn it was
	suspect *Peer         // it was dumping at the last look
}

func (d *dumpWatch) start(l *loop) {
	if d.next == 0 {
		d.next = l.m.Now() + min(l.m.cfg.HeartbeatLimit/4, time.Second)
	}
}

func (d *dumpWatch) run(l *loop) {
	if d.next == 0 || l.m.Now() < d.next {
		return
	}
	if p := d.suspect; p != nil && p.mem.dumps() {
		l.reportDeath(p, DeathExited)
	}
	d.next, d.suspect = 0, nil
	successor := l.nextNeighbour(func(a, b *Peer) bool { return bytes.Compare(a.nonce[:], b.nonce[:]) < 0 }, &Peer{nonce: l.m.nonce})
	if successor == nil {
		return
	}
	inTurn := l.nextNeighbour(func(a, b *Peer) bool { return a.id < b.id }, &Peer{id: d.turn})
	d.turn = inTurn.id
	d.start(l)
	for _, p := range []*Peer{successor, inTurn} {
		if p.mem.dumps() {
			d.suspect, d.next = p, l.m.Now()+coredump.Settle
		}
	}
}

// nextNeighbour returns the peer on this host that follows another in a circular order, or nil.
func (l *loop) nextNeighbour(less func(a, b *Peer) bool, after *Peer) *Peer {
	var first, next *Peer
	for _, p := range l.byID {
		if p.mem == nil || p.ended.Load() {
			continue
		}
		if first == nil || less(p, first) {
			first = p
		}
		if less(after, p) && (next == nil || less(p, next)) {
			next = p
		}
	}
	if next == nil {
		return first
	}
	return next
}

func (f *peerSegment) dumps() bool {
	return f.pidfd >= 0 && coredump.InProgress(coredump.PidOf(f.pidfd))
}
