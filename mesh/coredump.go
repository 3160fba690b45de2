package mesh

import (
	"bytes"
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/coredump"
)

// dumpWatch finds peers on this host that dump core. The kernel reports their deaths only after the dump, which can take
// minutes. No event announces it, so each process looks at a few of them now and then: its successor by nonce, and some in turn.
// The watch rests while nobody can be waiting for them, so that an idle process uses no CPU.
//
// loop.runMu guards the fields that are not atomic.
type dumpWatch struct {
	next    time.Duration // 0: the watch rests, or there is no peer on this host
	turn    uint64        // the id of the last peer whose turn it was
	suspect *Peer         // it was dumping at the last look
	proc    coredump.Reader

	wanted  atomic.Bool  // since the last look, a caller has waited or the loop has had an event
	blocked atomic.Int32 // callers that are between Blocked(true) and Blocked(false)
	resting atomic.Bool
}

// peersInTurn is how many peers besides the successor each look covers. A rank that waits alone then covers a host of
// eight ranks within a heartbeat limit.
const peersInTurn = 3

// Blocked marks the beginning and the end of a wait that may last long. It has the effect of Expect, and meanwhile the
// mesh keeps looking for peers that dump core.
func (m *Mesh) Blocked(begins bool) {
	if !begins {
		m.loop.dumps.blocked.Add(-1)
		return
	}
	m.loop.dumps.blocked.Add(1)
	m.Expect()
}

// want keeps the watch running until its next look. Any goroutine may call it.
func (d *dumpWatch) want(l *loop) {
	if d.wanted.Load() {
		return
	}
	d.wanted.Store(true)
	if d.resting.Load() {
		l.wake()
	}
}

func (d *dumpWatch) start(l *loop) {
	d.resting.Store(false)
	if d.next == 0 {
		d.next = l.m.Now() + min(l.m.cfg.HeartbeatLimit/4, time.Second)
	}
}

func (d *dumpWatch) run(l *loop) {
	if d.resting.Load() && d.wanted.Load() {
		d.start(l)
	}
	if d.next == 0 || l.m.Now() < d.next {
		return
	}
	suspect := d.suspect
	if suspect != nil && d.dumps(suspect) {
		l.reportDeath(suspect, DeathExited)
	}
	d.next, d.suspect = 0, nil
	d.resting.Store(true) // before wanted is read, so that want cannot miss the rest
	wanted := d.wanted.Swap(false) || d.blocked.Load() > 0
	// A rank on another host may be waiting, or the membership protocol may.
	othersMayWait := len(l.remotePeers) > 0 || l.tick != 0
	if wanted || othersMayWait || suspect != nil {
		d.look(l)
	}
}

// look checks some peers, and schedules the next look if there are any.
func (d *dumpWatch) look(l *loop) {
	successor := nextNeighbour(l, l.m.nonce[:], func(p *Peer) []byte { return p.nonce[:] }, bytes.Compare)
	if successor == nil {
		d.resting.Store(false)
		return
	}
	d.start(l)
	peers := append(make([]*Peer, 0, 1+peersInTurn), successor)
	for range peersInTurn {
		p := nextNeighbour(l, d.turn, func(p *Peer) uint64 { return p.id }, cmp.Compare)
		d.turn = p.id
		if !slices.Contains(peers, p) {
			peers = append(peers, p)
		}
	}
	for _, p := range peers {
		if d.dumps(p) {
			d.suspect, d.next = p, l.m.Now()+coredump.Settle
		}
	}
}

// nextNeighbour returns the peer on this host whose key follows after in a circular order, or nil.
func nextNeighbour[K any](l *loop, after K, key func(*Peer) K, compare func(a, b K) int) *Peer {
	less := func(a, b *Peer) bool { return compare(key(a), key(b)) < 0 }
	var first, next *Peer
	for _, p := range l.byID {
		if p.mem == nil || p.ended.Load() {
			continue
		}
		if first == nil || less(p, first) {
			first = p
		}
		if compare(after, key(p)) < 0 && (next == nil || less(p, next)) {
			next = p
		}
	}
	if next == nil {
		return first
	}
	return next
}

func (d *dumpWatch) dumps(p *Peer) bool {
	return p.mem.pidfd >= 0 && d.proc.InProgress(d.proc.PidOf(p.mem.pidfd))
}
