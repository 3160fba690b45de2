package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/slots"
)

// Without RDMA a schedule pushes large data: each piece is a frame, sent as soon as its step is reached, and the caller drives the
// sockets. Neither side copies a piece. The sender lends the caller's memory to the link. The receiver posts a receive for a piece
// that belongs in the output, and sums any other in the link's buffer while that is in the cache.
//
// A piece that arrives before its wave has begun is buffered. A sender that receives from the same rank in each wave cannot get more
// than Lanes waves ahead of it. Any other asks for a confirmation every paceWaves waves, and waits for it paceWaves waves later.

// push is the state of a run that pushes its data.
type push struct {
	on     bool
	loan   device.Loan // of the caller's memory, until the operation ends
	posted slots.Set   // ranks for whose frames receives have been posted
}

const (
	paceWaves = 4
	// minPushBytes is the lower bound of Config.PushBytes.
	minPushBytes = 64
	// minPostedBytes is the size up to which a single-wave message is copied from the link, without a posted receive.
	minPostedBytes = 16 << 10
)

// postReceives lets the links receive a wave's pieces in the output. In place, no piece overwrites input that is still needed, because
// it is the result of that input.
func (r *run) postReceives(l *lane) {
	l.receivesFrom = slots.Set{}
	for i := range r.s.Steps {
		s := &r.s.Steps[i]
		if s.Do != plan.Recv || s.Stage != 0 && r.o.Ver.peers[s.Peer].Arena != nil {
			continue
		}
		n, _ := r.expectedAll(l, s)
		if n == 0 {
			continue
		}
		l.receivesFrom.Add(s.Peer)
		if len(s.Values) > 1 || r.waves == 1 && n <= minPostedBytes {
			continue
		}
		if val := r.inOutput(l, s.Values[0]); val.stored {
			r.o.Ver.peers[s.Peer].landing.Post(r.digest(l, s), val.b)
			r.push.posted.Add(s.Peer)
		}
	}
}

// paces reports whether the message of a Send step asks for a confirmation.
func (r *run) paces(l *lane, s *plan.Step) bool {
	return r.push.on && l.wave%paceWaves == paceWaves-1 && l.wave+paceWaves+r.s.Lanes < r.waves && !l.receivesFrom.Has(s.Peer)
}

// end takes the caller's memory back from the links. It waits for no peer.
func (p *push) end(v *Version) {
	if !p.on {
		return
	}
	p.loan.End()
	for rank := p.posted.Next(0); rank >= 0; rank = p.posted.Next(rank + 1) {
		v.peers[rank].landing.End()
	}
	p.posted = slots.Set{}
}
