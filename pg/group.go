package pg

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// Set is a set of ranks. They are world ranks unless stated otherwise.
type Set = fault.Set

// Result describes a completed operation. Its sequence number, epoch and contributors are equal on all survivors.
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
// waiting for is proposed for eviction. Cancelling the context of a blocking operation aborts the group, unless the operation has not
// been issued yet.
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
	w       *World
	nameUse uint64 // see firstUse; 0 unless Named created the group

	lock progressLock

	// These belong to the driver, the holder of lock.
	pipe     pipeline
	ctxWaker contextWaker

	spreader spreader

	waiting    waitReporter
	outOfStep  atomic.Bool  // see epPort.Refuse
	uncombined atomic.Int32 // steps of an ep.Buffer that are between dispatch and combine

	exchangeTimeout atomic.Int64 // set by ep.Buffer.SetTimeout; 0: opts.Timeout
	closedHere      atomic.Bool  // Close or quit has finished in this process
	closedByAll     atomic.Bool  // the barrier in Close has succeeded, so all members have closed the group

	quitting quitting

	hosts       atomic.Pointer[[]uint64]      // see noteHosts
	joinerState atomic.Pointer[func() []byte] // returns the state that a joiner inherits with the group
	inherited   []byte                        // the state that this process inherited as a joiner

	messages messenger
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
	}, epoch, done, members)
	if err != nil {
		return nil, err
	}
	g.comm, g.reports = comm, &w.reports
	if id != worldID {
		g.reports = &lossReports{world: &w.reports}
	}
	g.pipe = pipeline{groupCore: &g.groupCore, lock: &g.lock, gate: &w.gate, acks: &w.ackTimer, messages: &g.messages}
	g.pipe.losses.init(comm.Current())
	g.reports.admitted.Store(g.pipe.losses.newest().Epoch)
	g.pipe.queue.setSeq(done)
	g.waiting = waitReporter{groupCore: &g.groupCore, queue: &g.pipe.queue, quitting: &g.quitting}
	g.quitting.groupCore, g.quitting.peers, g.quitting.timer = &g.groupCore, &w.peers, &w.tidyTimer
	g.lock.init(g.proc, comm.Wake)
	g.messages.open(&g.groupCore, w.requestRetry)
	g.track = w.newTrack(g, g.pipe.losses.newest())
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

// newWork returns an unused Work for a blocking operation.
func (g *Group) newWork() *Work {
	if w := g.pipe.queue.reuseWork(); w != nil {
		return w
	}
	return &Work{g: g}
}

// do runs one operation to completion on the calling goroutine.
func (g *Group) do(ctx context.Context, call *collectives.Call) (Result, error) {
	res, _, err := g.doSplit(ctx, call, nil)
	return res, err
}

// doSplit is do with the sizes of the ranks' parts. It also returns the version in which the operation completed.
func (g *Group) doSplit(ctx context.Context, call *collectives.Call, s *split) (Result, *collectives.Version, error) {
	if err := g.w.beginCall(); err != nil {
		return Result{}, nil, err
	}
	if g.aborted.Load() != nil {
		if err := g.awaitAbort(ctx); err != nil {
			return Result{}, nil, err
		}
	}
	if err := g.lock.acquire(ctx); err != nil {
		return Result{}, nil, err
	}
	defer g.release()
	if gpu.Loaded() {
		streamed := withStream(ctx, *call)
		call = &streamed
	}
	w, err := g.issue(call, s)
	if err != nil {
		return Result{}, nil, err
	}
	if g.canReceiveInline(w) {
		g.receiveInline(w)
	}
	held, err := g.stepUntil(ctx, func() bool { return g.pipe.advance() }, func() bool { return w.done.Load() }, w)
	if !held {
		g.lock.reacquire()
	}
	if !w.done.Load() {
		return Result{}, nil, g.pipe.giveUp(fmt.Sprintf("%v %d", call.Kind, w.op.Seq), err)
	}
	if w.err != nil {
		return w.res, nil, g.pipe.report(w)
	}
	res, ver := w.res, w.op.Ver
	g.pipe.queue.recycleWork(w)
	return res, ver, nil
}

// issue numbers and queues a blocking operation, without waiting. The caller holds the progress lock.
func (g *Group) issue(call *collectives.Call, s *split) (*Work, error) {
	if err := g.pipe.checkIssue(); err != nil {
		return nil, err
	}
	for _, x := range g.pipe.queue.all() {
		if x.pair != nil && x.err == nil {
			return nil, fmt.Errorf("%w: %v while a dispatch (operation %d) waits for its combine", ErrOutOfStep, call.Kind, x.op.Seq)
		}
	}
	w := g.newWork()
	w.op.Call = *call
	err := w.setParts(s)
	if err == nil {
		err = g.pipe.begin(w)
	}
	if err != nil {
		w.op.End()
		g.pipe.queue.recycleWork(w)
		return nil, err
	}
	return w, nil
}
