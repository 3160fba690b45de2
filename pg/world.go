package pg

import (
	"sync"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/readmit"
	"github.com/serry-project/serry/witness"
)

// worldID is the id of the group of all ranks.
const worldID = 1

// World is this process's membership. Its embedded Group has all ranks. Create it with [Join].
type World struct {
	*Group
	proc   process
	joined Joined
	arena  *collectives.Arena // this process's shared memory
	words  []byte             // the control words of this host's groups

	views   viewHistory
	peers   peerTable
	groups  *groupDirectory
	reports lossReports // of the embedded Group; other groups refer to it, and may be created first

	boundaries boundaryCounter
	gate       admissionGate

	// These belong to the event loop.
	promisedEpoch uint64 // the epoch of the last ballot for which groups were closed
	backoff       readmit.Backoff

	router    router
	keeper    housekeeper
	registers registry

	vote         agent.Vote     // asks the witness; nil: the world has none
	registration sync.WaitGroup // the goroutine of keepRegistered

	// mu makes a view change, or the creation of a group, appear as one step to a scrape of the metrics. It also guards witness.
	mu      sync.Mutex
	witness witness.Witness // nil: the world has none, or has ended, or is simulated
}

// newWorld connects the parts of a World that is not a member yet. The caller sets the ground and the agent.
func newWorld(cfg Config, eventCapacity int) *World {
	w := &World{groups: newGroupDirectory()}
	w.proc = process{cfg: cfg, rank: cfg.Rank, log: cfg.Log, onEnd: w.announceEnd, bell: make(chan struct{}, 1)}
	w.proc.obs.events.ch = make(chan Event, eventCapacity)
	w.proc.life.init()
	w.proc.lanes.proc = &w.proc
	w.backoff.Unit = cfg.HeartbeatLimit
	w.reports.world = &w.reports
	w.peers = peerTable{proc: &w.proc, links: map[fault.ID]Peer{}}
	w.router = router{proc: &w.proc, views: &w.views}
	w.keeper = housekeeper{proc: &w.proc, groups: w.groups, router: &w.router, names: &w.registers}
	w.keeper.ackTimer.delay = min(max(cfg.HeartbeatLimit/100, 10*time.Millisecond), time.Second)
	w.registers = registry{proc: &w.proc, views: &w.views, peers: &w.peers, retry: w.keeper.requestRetry}
	return w
}

// Joined describes how this process became a member.
type Joined struct {
	Replacement bool   // it joined a running world
	Boundary    uint64 // the number of the Boundary at which it was admitted (see World.Boundary)
	Attach      []byte // what a member's attach function returned in that Boundary
	Epoch       uint64
}

// Joined returns how this process became a member.
func (w *World) Joined() Joined { return w.joined }

// Incarnation returns how many processes have held this world rank, including this one.
func (w *World) Incarnation() uint32 { return w.proc.inc }

// Epoch returns the epoch of the latest view.
func (w *World) Epoch() uint64 {
	epoch := w.views.epoch()
	w.reports.seen.raise(epoch)
	return epoch
}

// Capacity returns the largest size to which the world can grow.
func (w *World) Capacity() int { return w.proc.cfg.Capacity }

// Groups returns this process's open groups in the order of their creation, starting with the world's. A replacement finds the groups of
// its rank here, in the same order as the other members.
//
// The order comes from a logical clock: the ranks that take part in Sub exchange their clocks, and the new group's time follows all of
// them. It therefore agrees with the order in which each member created its groups. Groups that were created concurrently are ordered by
// ID.
func (w *World) Groups() []*Group { return w.groups.open() }

// Links describes the link to each peer, and why its transport was chosen.
func (w *World) Links() []mesh.PeerStatus { return w.proc.mesh.Status() }

// announceEnd reports the end of the membership, and wakes all callers.
func (w *World) announceEnd(err error) {
	w.proc.obs.showEnd(w.Epoch(), err)
	w.proc.life.announceEnd()
	for _, l := range w.proc.lanes.all() {
		l.End(err)
	}
	for _, g := range w.groups.all() {
		g.comm.Wake()
		g.messages.box.Wake()
	}
	w.gate.wake()
}
