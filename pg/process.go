package pg

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/cluster/joinreport"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// process is what every part of a World needs to know about the process that it runs in: who it is, how it reaches its peers and
// waits for them, and whether it is still a member. It knows nothing of views or groups.
//
// Join sets the fields from cfg to onEnd before the process becomes a member, and they do not change afterwards. The later fields do
// change, and any goroutine may use them.
type process struct {
	cfg      Config
	rank     int    // the world rank
	inc      uint32 // the incarnation
	identity bootstrap.Identity
	ground   Ground
	mesh     *mesh.Mesh   // nil in a simulation
	agent    *agent.Agent // runs the membership protocol on the event loop
	log      *slog.Logger
	onEnd    func(error) // called once by end; it must call life.announceEnd

	leastAfterDrain int // the fewest members that a drain may leave

	life        lifecycle
	waits       waitLog
	probation   probation
	interrupted interruptions
	lanes       laneTable
	loads       loadNotices
	bell        chan struct{} // see bell.go
	obs         observers
	reported    atomic.Bool  // the launcher knows of this membership, and not yet of its end
	localRanks  atomic.Int32 // the number of members on this host
	cores       atomic.Int32 // the number of cores that they may use
}

// id returns the identity of this process in the membership protocol.
func (p *process) id() fault.ID { return fault.ID{Slot: p.rank, Inc: p.inc} }

// peerByNonce returns the peer with a nonce, or nil. A peer is found as soon as its handshake is complete here. A joiner considers
// itself linked from then on, so a view with it may arrive before the event loop has the connection.
func (p *process) peerByNonce(n fault.Nonce) Peer { return p.ground.Peer(mesh.Nonce(n)) }

// overErr returns why the membership has ended, or nil.
func (p *process) overErr() error { return p.life.err() }

// end ends this process's membership with err, and wakes all callers. Only the first call has an effect.
func (p *process) end(err error) {
	p.reportEnd(false)
	first := p.life.setErr(err)
	if first {
		p.onEnd(err)
	}
}

// reportEnd tells the launcher that this membership ends. Only the first call has an effect.
func (p *process) reportEnd(inOrder bool) {
	if p.reported.Swap(false) {
		joinreport.WriteEnd(inOrder)
	}
}

// returningError is called before an error is returned to the program, which may exit at once. It waits for the flight recorder's dump.
func (p *process) returningError() {
	p.obs.recorder.Wait()
	_ = p.reportOver()
}

// reportOver is overErr for a call that returns the error to the program. From then on the program decides what becomes of this process,
// and `serry run` does not take it for hung.
func (p *process) reportOver() error {
	err := p.overErr()
	if err != nil {
		p.obs.card.Unreported(false)
	}
	return err
}

// abort ends the world here with err, and asks the other ranks to go on without this one. The end comes first, or the eviction that
// answers the request could become this process's error.
func (p *process) abort(reason string, err error) {
	p.end(err)
	p.agent.Post(fault.Abort{Group: worldID, Reason: reason})
}

// guard, when deferred, ends the world on a panic and then panics again.
func (p *process) guard() {
	if r := recover(); r != nil {
		e := bug.Of(r)
		p.end(e)
		panic(e)
	}
}

// overduePause returns how long to wait before an operation that has been overdue for so long is reported again. Each
// report makes the ranks ask each other what they wait for.
func (p *process) overduePause(overdue time.Duration) time.Duration {
	return max(overdueInterval, min(overdue, p.cfg.HeartbeatLimit/5))
}

// canSpin reports whether this host has a core for each of its ranks.
func (p *process) canSpin() bool { return p.localRanks.Load() <= p.cores.Load() }
