package pg

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// Set is a set of ranks. They are world ranks unless stated otherwise.
type Set = fault.Set

// Result describes a completed operation. Its sequence number, epoch and contributors are equal on all survivors.
//
// A rank that is lost right after an operation may have seen another result: the survivors can repeat that operation without it.
type Result struct {
	Seq    uint64
	Epoch  uint64
	Active Set // the world ranks that contributed

	Plan      plan.ID // the algorithm
	Reordered bool    // the algorithm did not keep the fixed order of summation (see Options.AnyOrder)
}

// Group runs operations among a fixed set of world ranks. Group rank i is the i-th lowest of them, and failures never renumber it. All
// ranks must issue operations in the same order. Any goroutine may call the methods, but the order of concurrent calls is undefined.
//
// Every operation has a timeout (Options.Timeout), which limits how late a rank may be. When it expires, the rank that the others are
// waiting for is proposed for eviction.
//
// If the context of a blocking operation ends after the operation was issued, this rank cannot use the group any more. In the world's
// group, the others see a lost rank. In a subgroup, a deadline fails the group on all members. A cancellation does so only if this
// process starts anything new. If it exits, or closes the group or the world, the others see a lost rank.
//
// Issuing an operation waits for no peer, even while other goroutines are in operations. It waits only until the goroutine that drives
// the group has finished its current step: a copy, a reduction, or a call of Fill or Take.
//
// Operations return these errors:
//
//   - [*RankLost], in Raise mode. All survivors get the same one.
//   - [*GroupFailed], which matches ErrFailed and possibly ErrMismatch or ErrDeadlock. It is permanent, and all members get the same
//     one. Close the group to free its memory.
//   - [ErrClosed], [ErrEvicted] or [ErrNoQuorum]: this process is no longer in the group or the world.
//   - [*collectives.ErrBadCall]: the arguments are invalid, and nothing was issued.
type Group struct {
	groupCore
	w        *World
	driver   driver    // runs the collective operations
	messages messenger // runs the sends and receives
	quitting quitting
	forEP    epState
	ackRound uint64 // the last round of acknowledgements that the group has finished; owned by the event loop

	nameUse     uint64      // see firstUse; 0 unless Named created the group
	closedHere  atomic.Bool // Close or quit has finished in this process
	closedByAll atomic.Bool // the barrier in Close has succeeded, so all members have closed the group
}

// newGroup creates a group in the given epoch. Its first operation has the sequence number done+1.
func newGroup(w *World, id uint64, ranks []int, opts Options, epoch, done uint64, members []collectives.Member) (*Group, error) {
	gpu.Probe()
	g := &Group{w: w, groupCore: groupCore{proc: &w.proc, views: &w.views, id: id, rank: slices.Index(ranks, w.proc.rank), worldRanks: ranks, opts: opts}}
	comm, err := collectives.New(collectives.Config{
		Group: id, Rank: g.rank, Slots: ranks, Arena: w.arena, Words: w.words,
		Shape:       opts.shape(len(ranks)),
		MaxExchange: opts.SlotBytes,
		Regions:     w.proc.regions(), InlineBytes: w.proc.inlineBytes(), PushBytes: w.proc.inlineBytes(),
		Retain: w.proc.cfg.Retain, Plan: opts.Plan, AnyOrder: opts.AnyOrder, Log: w.proc.log,
		AskAfter: max(w.proc.cfg.HeartbeatLimit, 200*time.Millisecond),
	}, epoch, done, members)
	if err != nil {
		return nil, err
	}
	g.comm, g.reports = comm, &w.reports
	if id != worldID {
		g.reports = &lossReports{world: &w.reports}
	}
	first := comm.Current()
	g.reports.admitted.Store(first.Epoch)
	g.track = w.newTrack(g, first)
	g.quitting = quitting{groupCore: &g.groupCore, peers: &w.peers, timer: &w.keeper.tidyTimer}
	g.messages.open(&g.groupCore, w.keeper.requestRetry)
	d := &g.driver
	d.groupCore = &g.groupCore
	d.lock.init(g.proc, comm.Wake)
	d.pipe = pipeline{groupCore: &g.groupCore, lock: &d.lock, gate: &w.gate, acks: &w.keeper.ackTimer, messages: &g.messages}
	d.pipe.init(first, done)
	d.waiting = waitReporter{groupCore: &g.groupCore, queue: &d.pipe.queue, quitting: &g.quitting}
	return g, nil
}

// ID returns the group's identifier. It is equal on all members, and unique in the world.
func (g *Group) ID() uint64 { return g.id }

// Rank returns this process's rank in the group.
func (g *Group) Rank() int { return g.rank }

// Size returns the number of ranks, active or not. The world's size can grow at a Boundary, up to Capacity.
func (g *Group) Size() int { return g.numRanks() }

// Slots returns the world rank of each group rank, in ascending order. The caller must not modify the slice.
func (g *Group) Slots() []int { return g.worldRanks[:g.Size()] }

// Options returns the group's options, with the defaults filled in.
func (g *Group) Options() Options { return g.opts }

// Active returns the active world ranks of the group's latest version, and its epoch. Ranks learn of a loss at different times, so use
// Result.Active for a decision that must be equal on all of them.
func (g *Group) Active() (Set, uint64) {
	v := g.comm.Current()
	g.reports.world.seen.raise(v.Epoch)
	return v.Active, v.Epoch
}

// IsActive reports whether a group rank is active in the latest version.
func (g *Group) IsActive(rank int) bool {
	v := g.comm.Current()
	g.reports.world.seen.raise(v.Epoch)
	return v.Ranks.Has(rank)
}

// do runs one operation to completion on the calling goroutine.
func (g *Group) do(ctx context.Context, call *collectives.Call) (Result, error) {
	if err := g.w.beginCall(ctx); err != nil {
		return Result{}, err
	}
	return g.driver.run(ctx, call, nil)
}
