package pg

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/observe/exits"
	"github.com/serry-project/serry/internal/transport/demux"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/telemetry"
	"github.com/serry-project/serry/witness"
)

// worldID is the id of the group of all ranks.
const worldID = 1

// World is this process's membership: its embedded Group is that of all ranks. Make it with Join.
type World struct {
	*Group
	cfg           Config
	worldRank     int
	inc           uint32
	noTakeover    bool // takes no place from a process that lives
	ground        Ground
	mesh          *mesh.Mesh // nil in a simulation
	agent         *agent.Agent
	arena         *collectives.Arena
	words         []byte
	localRanks    atomic.Int32 // ranks of this host
	cores         atomic.Int32 // that they may use
	vote          agent.Vote   // nil: the world has no witness
	log           *slog.Logger
	joined        Joined
	identity      bootstrap.Identity
	life          context.Context // ends with the membership
	endLife       context.CancelFunc
	registration  sync.WaitGroup      // see keep
	routes        demux.Groups        // the loop's own
	missingGroups map[uint64]struct{} // groups that the others have, and that will be failed for it; the loop's own

	mu       sync.Mutex
	groups   groupDirectory
	views    viewHistory
	peers    map[fault.ID]Peer // also of earlier views
	over     atomic.Pointer[error]
	isOver   chan struct{} // closed when it is
	left     chan struct{}
	leftLast atomic.Bool     // this process was the last member that left
	witness  witness.Witness // nil: the world has none, or is over, or is simulated

	boundaries boundaryCounter
	leaving    atomic.Bool // it has asked the others to go on without it
	gate       admissionGate
	waits      waitLog
	seenEpoch  maxEpoch // the newest view that the program may have seen; see Group.Resume

	missingExperts atomic.Int64 // of all expert-parallel buffers

	metrics  telemetry.Metrics
	recorder telemetry.Recorder
	card     telemetry.Card
	launcher *exits.Client // nil: no launcher reports this process's exit

	events     events
	registers  registry
	ackTimer   ackTimer
	tidyTimer  tidyTimer
	retryTimer retryTimer
	unmap      unmapTimer
}

// Joined says how this process came in.
type Joined struct {
	Replacement bool   // it took a slot in a running world (Attach and Boundary say where)
	Boundary    uint64 // the number of the Boundary at which it entered, and in which it stands (see World.Boundary)
	Attach      []byte // what a member attached for it there
	Epoch       uint64
}

// Joined says how this process came in.
func (w *World) Joined() Joined { return w.joined }

// Incarnation is how many processes have held this slot, this one included.
func (w *World) Incarnation() uint32 { return w.inc }

// Epoch is that of the last view.
func (w *World) Epoch() uint64 {
	epoch := w.epoch()
	w.seenEpoch.raise(epoch)
	return epoch
}

// epoch is Epoch for callers that do not pass it on to the program.
func (w *World) epoch() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views.current().Epoch
}

// Capacity is how many ranks the world can ever have.
func (w *World) Capacity() int { return w.cfg.Capacity }

// Groups are this process's groups in the order of creation, the world first. A replacement finds those of its slot here,
// in the same order as the other members have them.
//
// The order is that of a logical clock: each rank that takes part in Sub tells the highest place that it knows of, and the
// new group gets the next one after all of these. So it is the order in which each member has made them; of groups that
// were made at once, by calls that had no order, the lower id comes first, on all members.
func (w *World) Groups() []*Group {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.open()
}

func (w *World) createdAt(group uint64) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.createdAt(group)
}

// tick brings the clock of creation to at least a time, and reads it.
func (w *World) advanceClock(least uint64) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.advanceClock(least)
}

// missed is how many views have come since an epoch if the first of them are forgotten, and else 0.
func (w *World) missed(since uint64) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views.missed(since)
}

// Links describes each peer's link, and why it is that one.
func (w *World) Links() []mesh.PeerStatus { return w.mesh.Status() }

func (w *World) overErr() error {
	if p := w.over.Load(); p != nil {
		return *p
	}
	return nil
}

// end ends everything here for good, once.
func (w *World) end(err error) {
	if w.over.CompareAndSwap(nil, &err) {
		w.events.put(Event{Epoch: w.Epoch(), Why: err.Error(), Over: true, At: time.Now()})
		w.card.Over(err)
		close(w.isOver)
		w.endLife()
		w.wakeAll()
	}
}

// abort ends the world here with err, and asks the other ranks to go on without this one. The end comes first, or the eviction that
// answers the request could become this process's error.
func (w *World) abort(reason string, err error) {
	w.end(err)
	w.agent.Post(fault.Abort{Group: worldID, Reason: reason})
}

// all are the groups, also those that are closed here and not everywhere.
func (w *World) allGroups() []*Group {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.all()
}

func (w *World) wakeAll() {
	for _, g := range w.allGroups() {
		g.comm.Wake()
		g.p2p.Wake()
	}
	w.gate.wake()
}

// guard turns a panic of one of our goroutines into the end of the world here.
func (w *World) guard() {
	if r := recover(); r != nil {
		e := bug.Of(r)
		w.end(e)
		panic(e)
	}
}

func (w *World) epochReason(epoch uint64) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views.reason(epoch)
}

// allLeft says that whom a view has lost had asked to leave.
func (w *World) allLeft(epoch uint64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views.allLeft(epoch)
}

func (w *World) group(id uint64) *Group {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.groups.get(id)
}

// member is how collectives reaches a member of a view.
func (w *World) member(rank int, x *fault.Member) collectives.Member {
	id, d := x.ID, w.ground.Describe(x)
	m := collectives.Member{Rank: rank, Slot: id.Slot, Inc: id.Inc, Host: d.Host, Cores: d.Cores, Costs: d.Costs, RDMA: d.RDMA}
	if id.Slot == w.worldRank && id.Inc == w.inc {
		m.Arena = w.ground.Arena()
		return m
	}
	if p := w.peers[id]; p != nil {
		m.Arena, m.Send, m.Remote = p.Arena(), p.Send, remoteOf(p)
		if p, ok := p.(*mesh.Peer); ok && m.Arena != nil {
			m.Private = p.Private()
		}
	} else {
		m.Send = func(*device.Frame) error { return fmt.Errorf("%w: slot %d", device.ErrLost, id.Slot) }
	}
	return m
}

// membersOf lists those of a group's slots that a view has, except the absent ones. The caller holds w.mu.
func (w *World) membersOf(ranks []int, v *fault.View, absent Set) (ms []collectives.Member) {
	at := 0
	for i, m := range v.Members {
		for at < len(ranks) && ranks[at] < m.Slot {
			at++
		}
		if at < len(ranks) && ranks[at] == m.Slot && !absent.Has(m.Slot) {
			ms = append(ms, w.member(at, &v.Members[i]))
		}
	}
	return ms
}

func (w *World) addPeers(v *fault.View) {
	local := 0
	for _, m := range v.Members {
		if m.Host == w.ground.Host() {
			local++
		}
		if w.peers[m.ID] == nil {
			if p := w.peerByNonce(m.Nonce); p != nil {
				w.peers[m.ID] = p
			}
		}
	}
	w.localRanks.Store(int32(local))
	w.cores.Store(int32(w.ground.Cores()))
}

// canSpin says that the ranks of this host fit on its cores.
func (w *World) canSpin() bool { return w.localRanks.Load() <= w.cores.Load() }

func (w *World) peerOf(id fault.ID) Peer {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.peers[id]
}
