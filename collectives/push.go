package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/slots"
)

// Without RDMA, a schedule pushes large data: it sends each piece in a frame as soon as the step is reached, and the calling goroutine
// itself writes to the sockets. Neither side copies a piece. The sender lets the link read the caller's memory. If a piece belongs in the
// output, the receiver posts a receive there. It reduces any other piece straight from the link's buffer, while that is in the cache.
//
// A piece that arrives before its wave has begun is buffered, so a sender must not get far ahead. If it also receives from the same rank in
// each wave, it cannot get more than Lanes waves ahead. Any other sender asks for a confirmation every paceWaves waves, and waits for it
// paceWaves waves later.

// push is the state of a run that pushes its data.
type push struct {
	on     bool
	loan   device.Loan // lets the links read the caller's memory until the operation ends
	posted slots.Set   // ranks for whose frames receives have been posted
}

const (
	paceWaves = 4
	// minPushBytes is the lower bound of Config.PushBytes.
	minPushBytes = 64
	// minPostedBytes is the size up to which a single-wave message is copied from the link, without a posted receive.
	minPostedBytes = 16 << 10
)

// postReceives lets the links write a wave's pieces straight into the output. That is safe in place too: a piece is computed from the input
// that it overwrites, so that input has been sent already.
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

// end stops the links from reading or writing the caller's memory. It waits for no peer.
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
