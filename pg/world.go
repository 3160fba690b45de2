package pg

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/wire"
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

// host is the World as the agent sees it; its methods run on the loop thread.
type worldHost struct{ *World }

// Close implements agent.Host.
func (h worldHost) Close(epoch uint64, groups []uint64) (ds []fault.GroupDone) {
	w := h.World
	for _, id := range groups {
		g := w.group(id)
		if g == nil || g.quitting.departed {
			if _, ok := w.missingGroups[id]; ok {
				ds = append(ds, fault.GroupDone{Group: id, Done: []fault.Done{{Slot: w.worldRank}}})
			}
			continue
		}
		d := fault.GroupDone{Group: id, Issued: g.comm.Reached(g.queue.issued()), Owes: g.comm.Owes()}
		var alive Set // ranks
		for _, m := range g.comm.Members(g.comm.Current()) {
			if p := w.peerOf(fault.ID{Slot: m.Slot, Inc: m.Inc}); p != nil && !p.Dead() {
				alive.Add(m.Rank)
			}
		}
		done := g.comm.CloseWord(epoch, alive.Has)
		done[g.rank] = max(done[g.rank], g.comm.Left(alive.Has))
		for r := range g.worldRanks {
			if s, ok := done[r]; ok {
				d.Done = append(d.Done, fault.Done{Slot: g.worldRanks[r], Seq: s})
			}
		}
		ds = append(ds, d)
	}
	return ds
}

func (w *World) peerOf(id fault.ID) Peer {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.peers[id]
}

// Reopen implements agent.Host.
func (h worldHost) Reopen(installed uint64, groups []uint64) {
	for _, id := range groups {
		if g := h.group(id); g != nil && !g.quitting.departed {
			g.comm.Reopen(installed)
		}
	}
}

// Install implements agent.Host.
func (h worldHost) Install(in fault.Install) {
	w := h.World
	w.mu.Lock()
	w.metrics.CountView(&in, func(id fault.ID) telemetry.Peer { return w.peers[id] })
	w.addPeers(&in.View)
	w.views.install(in)
	type step struct {
		g  *Group
		c  fault.Cut
		ms []collectives.Member
	}
	var steps []step
	for _, c := range in.Cuts {
		if g := w.groups.get(c.Group); g != nil && g.staysAfter(&c, &in) {
			steps = append(steps, step{g, c, w.membersOf(g.worldRanks, &in.View, c.Absent)})
		}
	}
	for _, g := range w.groups.all() {
		if c, ms := g.failedGroupChange(&in); ms != nil {
			steps = append(steps, step{g, c, ms})
		}
	}
	for _, m := range in.Lost {
		if p, ok := w.peers[m.ID].(*mesh.Peer); ok && p.Arena() != nil {
			w.unmap.add(p, w.ground.Now())
		}
		delete(w.peers, m.ID)
	}
	w.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(w.missingGroups)) {
		if failsIn(&in, id) {
			delete(w.missingGroups, id)
			w.agent.Post(fault.Dropped{Group: id})
		}
	}
	if telemetry.WorthDump(&in) {
		w.recorder.Dump(in.View.Epoch, false, w.ground.Now())
	}
	for _, s := range steps {
		s.g.install(&in, s.c, s.ms)
		s.g.p2p.Wake()
	}
	w.registers.install(&in)
	w.Group.size.Store(int64(in.View.Size))
	w.tidyTimer.set(w.ground.Now() + 100*time.Millisecond)
	e := Event{Epoch: in.View.Epoch, Why: in.Why, At: time.Now()}
	for _, m := range in.View.Members {
		e.Active.Add(m.Slot)
	}
	for _, m := range in.Lost {
		e.Lost = append(e.Lost, m.Slot)
	}
	for _, m := range in.Joined {
		e.Joined = append(e.Joined, m.Slot)
	}
	if len(in.Joined) > 0 {
		w.gate.install(in.At, e.Joined)
	}
	w.card.View(fault.ID{Slot: w.worldRank, Inc: w.inc}, &in)
	w.launcher.SetMembers(in.View.Members)
	w.log.Info("new view", "epoch", in.View.Epoch, "lost", e.Lost, "joined", e.Joined, "why", in.Why)
	w.events.put(e)
}

// remaining is what a view that lost members changes in a group that is failed for good, of which the machine says nothing
// more: they need nothing of it any more. No members: nothing changes.
func (g *Group) failedGroupChange(in *fault.Install) (c fault.Cut, ms []collectives.Member) {
	v := g.comm.Current()
	if v.Fail == "" || cuts(in, g.id) {
		return c, nil
	}
	all := g.comm.Members(v)
	ms = slices.DeleteFunc(slices.Clone(all), func(m collectives.Member) bool {
		return slices.ContainsFunc(in.Lost, func(l fault.Member) bool { return l.Slot == m.Slot && l.Inc == m.Inc })
	})
	if len(ms) == len(all) {
		return c, nil
	}
	return fault.Cut{Group: g.id, Seq: v.From, Fail: v.Fail}, ms
}

func cuts(in *fault.Install, group uint64) bool {
	return slices.ContainsFunc(in.Cuts, func(c fault.Cut) bool { return c.Group == group })
}

// Over implements agent.Host.
func (h worldHost) Over(err error) {
	o := err.(*agent.Over)
	kind, epoch, what := ErrEvicted, o.Epoch, "was evicted"
	if o.NoQuorum {
		kind, epoch, what = ErrNoQuorum, o.Epoch+1, "has no quorum"
	}
	h.recorder.Dump(epoch, true, h.ground.Now())
	h.log.Warn(fmt.Sprintf("rank %d %s: %s", h.worldRank, what, o.Why), "epoch", o.Epoch)
	h.end(fmt.Errorf("%w (rank %d, epoch %d): %s", kind, h.worldRank, o.Epoch, o.Why))
}

// Left implements agent.Host.
func (h worldHost) Left(last bool) {
	h.leftLast.Store(last)
	select {
	case <-h.left:
	default:
		close(h.left)
	}
	h.end(fmt.Errorf("%w: this process has left", ErrClosed))
}

// Data implements agent.Host.
func (h worldHost) Data(from fault.ID, f *device.Frame) {
	if f.Kind == wire.KindName {
		h.onNameFrame(from, f)
		return
	}
	h.routes.Frame(from, f)
}

// route has the frames of a new group delivered to it, beginning with those that came before it. It runs on the loop.
func (w *World) route(g *Group) { w.routes.Add(g.id, g.worldRanks, g.onFrame) }

func (g *Group) onFrame(rank int, f *device.Frame) {
	switch {
	case f.Kind == wire.KindQuit:
		g.onQuit(g.worldRanks[rank], f.Version)
	case g.quitting.departed || g.quitting.absent.Has(g.worldRanks[rank]): // fenced, like the frames of a rank that the world has lost
	case f.Kind == wire.KindP2P:
		g.p2p.Frame(rank, f)
	default:
		g.comm.Frame(rank, f)
	}
}
