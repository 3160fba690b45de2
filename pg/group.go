package pg

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/p2p"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Set is a set of slots of the world.
type Set = fault.Set

// Result says how an operation ended: its place, and the version and set that it used, equal on all survivors.
type Result struct {
	Seq    uint64
	Epoch  uint64
	Active Set // slots of the world

	Plan      plan.ID // the algorithm
	Reordered bool    // it did not keep the fixed order of summation (Options.AnyOrder)
}

// Group runs operations among its ranks. Rank i is the i-th of its slots, ascending, and never moves. Operations are
// issued in the same order on all ranks; methods may be called from any goroutine, but two goroutines that race have no
// order.
//
// Every operation has a deadline (Options.Timeout), which limits how late a rank may be: when it is over, the rank that
// everybody waits for is proposed for exclusion. Cancelling the context of a blocking operation aborts the group, unless
// it has issued nothing yet.
//
// An operation is issued at once, also while others of this process are under way: it waits for no peer, but for the other
// goroutine to end the step that it is in (a copy, a reduction, a call of Fill or Take).
//
// Errors of operations: *RankLost (Raise), alike on all survivors; *GroupFailed (ErrFailed, ErrMismatch, ErrDeadlock),
// alike on all members, for good: Close such a group, or its memory stays; ErrClosed, ErrEvicted, ErrNoQuorum: this
// process is out of the group or the world; *collectives.ErrBadCall: nothing was issued.
type Group struct {
	w          *World
	id         uint64
	nameUse    uint64 // of its name (firstUse); 0: it has none (Named)
	rank       int
	worldRanks []int
	opts       Options
	comm       *collectives.Comm
	size       atomic.Int64 // of the world: grows

	lock   progressLock
	worker progressWorker

	// The driver's own.
	queue        opQueue
	losses       lossLog
	fatal        error         // nothing completes any more
	overdueAt    time.Duration // when we last reported an overdue operation
	shownAt      time.Duration // when we last showed people what we wait for; 0: we do not
	mismatchSent bool
	ctxWaker     contextWaker

	spreading spreading
	reports   lossReports

	waiting    opWait
	usedAfter  atomic.Uint64               // the last wait of the process that began before the last call in this group
	aborted    atomic.Pointer[GroupFailed] // by Abort here, agreed or not
	outOfStep  atomic.Bool                 // see epPort.Refuse
	uncombined atomic.Int32                // of an ep.Buffer that are between their dispatch and their combine

	exchangeTimeout atomic.Int64 // set by ep.Buffer.SetTimeout; 0: opts.Timeout
	closed          atomic.Bool
	closedHere      atomic.Bool // closed here
	closedByAll     atomic.Bool // and by all, as an operation

	quitting quitting

	hosts       atomic.Pointer[[]uint64]      // see noteHosts
	joinerState atomic.Pointer[func() []byte] // gives what a newcomer inherits with the group
	inherited   []byte                        // what the members gave this process when it entered

	p2p    *p2p.Mailbox
	cursor cursor
	track  telemetry.Group
}

func newGroup(w *World, id uint64, ranks []int, opts Options, epoch, done uint64, members []collectives.Member) (*Group, error) {
	gpu.Probe()
	g := &Group{w: w, id: id, worldRanks: ranks, opts: opts, rank: -1}
	for i, s := range ranks {
		if s == w.worldRank {
			g.rank = i
		}
	}
	comm, err := collectives.New(collectives.Config{
		Group: id, Rank: g.rank, Slots: ranks, Arena: w.arena, Words: w.words,
		Shape:       opts.shape(len(ranks)),
		MaxExchange: opts.SlotBytes,
		Regions:     w.regions(), InlineBytes: w.inlineBytes(), PushBytes: w.inlineBytes(),
		Retain: w.cfg.Retain, Plan: opts.Plan, AnyOrder: opts.AnyOrder, Log: w.log,
	}, epoch, done, members)
	if err != nil {
		return nil, err
	}
	g.comm = comm
	g.losses.init(comm.Current())
	g.reports.admitted.Store(g.losses.newest().Epoch)
	g.queue.setSeq(done)
	g.worker.init()
	g.openMailbox()
	g.track = w.newTrack(g, g.losses.newest())
	return g, nil
}

// ID is equal on all members, and no other group's.
func (g *Group) ID() uint64 { return g.id }

// Rank is this process's.
func (g *Group) Rank() int { return g.rank }

// Size is the number of ranks, active or not. In the world it grows at a Boundary, up to Capacity.
func (g *Group) Size() int {
	if g.id == worldID {
		return int(g.size.Load())
	}
	return len(g.worldRanks)
}

// Slots are the world's slots of the ranks, ascending.
func (g *Group) Slots() []int { return g.worldRanks[:g.Size()] }

// Options are the group's, with the defaults filled in.
func (g *Group) Options() Options { return g.opts }

// Active is the set of the last version, as slots of the world, and that version's epoch. Ranks learn of a loss at different
// times, so a decision that all must make alike needs Result.Active.
func (g *Group) Active() (Set, uint64) {
	v := g.comm.Current()
	g.w.seenEpoch.raise(v.Epoch)
	return v.Active, v.Epoch
}

// IsActive says whether a rank is in the last version.
func (g *Group) IsActive(rank int) bool {
	v := g.comm.Current()
	g.w.seenEpoch.raise(v.Epoch)
	return v.Ranks.Has(rank)
}

// newWork returns an unused Work for a blocking operation.
func (g *Group) newWork() *Work {
	if w := g.queue.reuseWork(); w != nil {
		return w
	}
	return &Work{g: g}
}

// do runs one operation to its end on the calling goroutine.
func (g *Group) do(ctx context.Context, call *collectives.Call) (Result, error) {
	res, _, err := g.doSplit(ctx, call, nil)
	return res, err
}

// doIn is do, and says in which version the operation was.
func (g *Group) doSplit(ctx context.Context, call *collectives.Call, s *split) (Result, *collectives.Version, error) {
	if err := g.w.beginCall(); err != nil {
		return Result{}, nil, err
	}
	if g.aborted.Load() != nil {
		if err := g.awaitAbort(ctx); err != nil {
			return Result{}, nil, err
		}
	}
	if err := g.acquire(ctx); err != nil {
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
	held, err := g.stepUntil(ctx, func() bool { return g.advance() }, func() bool { return w.done.Load() }, w)
	if !held {
		g.reacquire()
	}
	if !w.done.Load() {
		return Result{}, nil, g.giveUp(fmt.Sprintf("%v %d", call.Kind, w.op.Seq), err)
	}
	if w.err != nil {
		return w.res, nil, g.report(w)
	}
	res, ver := w.res, w.op.Ver
	g.queue.recycleWork(w)
	return res, ver, nil
}

// giveUp fails the group because a caller's context is over in the middle of an operation, and says so to all. Nothing touches the
// caller's buffers any more, because nobody drives the group again. The error is for that caller; what the others get, now and later,
// only tells of err: their contexts are not over.
func (g *Group) giveUp(what string, err error) error {
	g.fatal = fmt.Errorf("%w: rank %d gave up %s: %v", ErrClosed, g.w.worldRank, what, err)
	g.failAll(g.fatal)
	g.requestFailure(fmt.Sprintf("in %s: %v", what, err))
	return fmt.Errorf("%w: rank %d gave up %s: %w", ErrClosed, g.w.worldRank, what, err)
}

// issue puts an operation into the order. It does not wait.
func (g *Group) issue(call *collectives.Call, s *split) (*Work, error) {
	if err := g.checkIssue(); err != nil {
		return nil, err
	}
	for _, x := range g.queue.all() {
		if x.pair != nil && x.err == nil {
			return nil, fmt.Errorf("%w: %v while a dispatch (operation %d) waits for its combine", ErrOutOfStep, call.Kind, x.op.Seq)
		}
	}
	w := g.newWork()
	w.op.Call = *call
	err := w.setParts(s)
	if err == nil {
		err = g.begin(w)
	}
	if err != nil {
		w.op.End()
		g.queue.recycleWork(w)
		return nil, err
	}
	return w, nil
}

func (g *Group) begin(w *Work) error {
	if w.op.Deadline <= 0 {
		w.op.Deadline = g.opts.Timeout
	}
	w.op.Keep = g.opts.Mode == Continue || g.w.gate.isHolding() // a growth redoes what follows a Boundary that was given up
	if err := g.comm.Start(&w.op, g.queue.lastSeq()+1, g.losses.newest()); err != nil {
		return g.leaveIfSticky(err)
	}
	g.queue.setSeq(g.queue.lastSeq() + 1)
	g.markUsed()
	g.collectiveIssued()
	w.started = 0
	w.trace = g.track.Issue()
	g.queue.push(w)
	return nil
}

// cutOff fails the operations after the cut.
func (g *Group) failAfter(cut uint64, err error) {
	g.queue.failAfter(cut, err)
	g.publishOwedCombine()
}

// drop fails all queued operations.
func (g *Group) failAll(err error) {
	g.queue.failAll(err)
	g.publishOwedCombine()
}

// pop removes the oldest operation, which has ended.
func (g *Group) pop() {
	g.requestAck()
	g.queue.pop()
}

// mismatch asks for the group to be failed for good, once.
func (g *Group) reportMismatch(err error) {
	if !g.mismatchSent {
		g.mismatchSent = true
		g.requestFailure(mismatchReason + err.Error())
	}
}

// post asks for the group to be failed on all members. A process that has left the world does not: they go on without it.
func (g *Group) requestFailure(reason string) {
	if g.w.overErr() == nil {
		g.w.agent.Post(fault.Abort{Group: g.id, Reason: reason})
	}
}

// abort fails the group for good on all members, which takes an agreement; here nothing is issued any more from now on.
func (g *Group) abort(reason string) {
	g.aborted.CompareAndSwap(nil, &GroupFailed{g.id, g.comm.Current().Epoch, fmt.Sprintf("aborted by rank %d: %s", g.w.worldRank, reason)})
	g.requestFailure(reason)
}

// refused waits, in a group that was aborted here, until that is agreed: so that the error is the same as the others'.
// Where it is not in time, it returns that of abort.
func (g *Group) awaitAbort(ctx context.Context) error {
	for begin := g.w.ground.Now(); !g.comm.Failed(); {
		switch {
		case g.w.overErr() != nil || g.closed.Load():
			return nil // the next step says that
		case ctx.Err() != nil:
			return ctx.Err()
		case g.w.ground.Now()-begin > g.opts.Timeout:
			return g.aborted.Load()
		}
		g.w.ground.Await(ctx, abortPoll)
	}
	return nil
}
