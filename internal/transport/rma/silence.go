package rma

import (
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
)

// pausedAfter is the gap between two ticks of a pool after which this process counts as having been
// paused. The peer's silence in that time says nothing about the peer.
const pausedAfter = 10 * watchEvery

// silence is the one clock of a peer, which all its lanes and queues share. It starts again with
// each byte from the peer, and when a Remote without work gets some.
type silence struct {
	heard atomic.Int64
	// read is when a read last completed. Within a host that needs no help from the peer, so it
	// says nothing about writes.
	read atomic.Int64
}

func (s *silence) end(t time.Duration) { s.heard.Store(int64(t)) }

// completed records that a slice has succeeded.
func (s *silence) completed(op device.Op, t time.Duration) {
	if op == device.Read {
		s.read.Store(int64(t))
	} else {
		s.end(t)
	}
}

// since returns when the silence began, for work of one kind.
func (s *silence) since(op device.Op) time.Duration {
	t := s.heard.Load()
	if op == device.Read {
		t = max(t, s.read.Load())
	}
	return time.Duration(t)
}

// Silence returns for how long the peer has delivered nothing, as it matters to work of the given
// kind. waiting reports whether any work waits for the peer.
func (r *Remote) Silence(op device.Op) (d time.Duration, waiting bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	t := now()
	if r.pool.watching && t-r.pool.lastTick > pausedAfter {
		r.silence.end(t)
	}
	return t - r.silence.since(op), r.pool.pending > 0
}

// noteBacklogs counts it as progress if the peer's host has taken a part of a write. On a slow path,
// a socket can hold several seconds of data, and no reply is due meanwhile.
func (p *pool) noteBacklogs(t time.Duration) {
	for _, l := range p.lanes {
		if l.socket == nil || l.sent.head == nil {
			continue
		}
		if sending, _ := l.socket.Progress(); sending {
			l.lastProgress = t
			p.remote.silence.end(t)
		}
	}
}
