package pg

import (
	"sync"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/witness"
)

// worldID is the id of the group of all ranks.
const worldID = 1

// World is this process's membership. Its embedded Group has all ranks. Create it with [Join].
type World struct {
	*Group
	proc         process
	arena        *collectives.Arena
	words        []byte
	vote         agent.Vote // nil: the world has no witness
	joined       Joined
	router       router
	registration sync.WaitGroup // the goroutine of keepRegistered

	// mu makes a view change, or the creation of a group, appear as one step to a scrape of the metrics. It also guards witness.
	mu      sync.Mutex
	groups  *groupDirectory
	views   viewHistory
	peers   peerTable
	witness witness.Witness // nil: the world has none, or has ended, or is simulated

	boundaries boundaryCounter
	reports    lossReports // of the embedded Group; it exists before the Group does
	gate       admissionGate

	keeper    housekeeper
	registers registry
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
	for _, g := range w.groups.all() {
		g.comm.Wake()
		g.messages.box.Wake()
	}
	w.gate.wake()
}
