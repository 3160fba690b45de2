package pg

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// proposalBytes is what each rank says of a group that is to be made: {digest of slots and options (8), its clock (8), its timeout (8)}.
const proposalBytes = 24

// birth is how a group came to be.
type groupOrigin struct {
	id        uint64
	createdAt uint64 // its place in the order of creation (World.Groups)
	use       uint64 // see Group.use
	epoch     uint64 // of the parent's version in which the operation that made it completed
	since     uint64 // the epoch here when this process had not taken part in that: nobody can have made it yet
}

// Sub makes a group of some of g's slots (of the world, in any order, each once; nil: all of g's). It is an operation of g:
// every active member of g calls it with the same arguments, also one that will not be in it (it gets nil, nil). Close the
// group when it is not needed any more, also after it has failed: its memory is this process's arena (Config.ArenaBytes).
//
// Errors are those of an operation of g; ErrMismatch: the ranks gave other slots or options, and no group was made. If one
// of the members has no memory for it, or gives up (ctx) while the others make it, the group is failed for good on all of
// them.
func (g *Group) Sub(ctx context.Context, ranks []int, opts Options) (*Group, error) {
	if err := g.w.beginCall(); err != nil {
		return nil, err
	}
	if ranks == nil {
		ranks = g.worldRanks
		if g.id == worldID {
			ranks = g.Slots()
		}
	}
	ranks, opts, err := g.checkSubgroup(ranks, opts)
	if err != nil {
		return nil, err
	}
	b, p, err := g.agreeOnSubgroup(ctx, ranks, opts)
	if err != nil || !slices.Contains(ranks, g.w.worldRank) {
		return nil, err
	}
	opts.Timeout = p.timeout
	return g.w.create(ctx, b, ranks, opts, g.membersAmong(ranks, p.ver))
}

// among lists those of a version that are in a group of some of its slots.
func (g *Group) membersAmong(ranks []int, v *collectives.Version) (ms []collectives.Member) {
	for _, m := range g.comm.Members(v) {
		if r := slices.Index(ranks, m.Slot); r >= 0 {
			m.Rank = r
			ms = append(ms, m)
		}
	}
	return ms
}

// plan is what a group of some of g's slots will be: the slots in order, and the options whole.
func (g *Group) checkSubgroup(ranks []int, opts Options) ([]int, Options, error) {
	bad := func(f string, a ...any) ([]int, Options, error) {
		return nil, opts, &collectives.ErrBadCall{Kind: collectives.AllGather, Why: "new group: " + fmt.Sprintf(f, a...)}
	}
	ranks = slices.Clone(ranks)
	slices.Sort(ranks)
	for i, s := range ranks {
		if !slices.Contains(g.worldRanks, s) {
			return bad("rank %d is not in the parent group %v", s, g.worldRanks)
		}
		if i > 0 && ranks[i-1] == s {
			return bad("rank %d is listed twice", s)
		}
	}
	opts.Plan, opts.AnyOrder = cmp.Or(opts.Plan, g.w.opts.Plan), opts.AnyOrder || g.w.opts.AnyOrder
	if err := opts.check(); err != nil {
		return bad("%v", err)
	}
	return ranks, opts.withDefaults(256 << 10), nil
}

// agree is the operation that makes a group.
func (g *Group) agreeOnSubgroup(ctx context.Context, ranks []int, opts Options) (b groupOrigin, p subResult, err error) {
	d, shared := uint64(0), opts.shared()
	for _, s := range ranks {
		d = wire.Hash(d, uint64(s))
	}
	for _, x := range shared.encode(nil) {
		d = wire.Hash(d, uint64(x))
	}
	in := make([]byte, proposalBytes)
	binary.LittleEndian.PutUint64(in, d)
	binary.LittleEndian.PutUint64(in[8:], g.w.advanceClock(0))
	binary.LittleEndian.PutUint64(in[16:], uint64(opts.Timeout))
	parts := make([]int, len(g.worldRanks))
	for i := range parts {
		parts[i] = proposalBytes
	}
	out := make([]byte, proposalBytes*len(parts))
	p = g.propose(ctx, &collectives.Call{Kind: collectives.AllGather, DType: dtype.U8, In: in, Out: out, OutParts: parts})
	b = groupOrigin{id: g.childID(p.seq, p.epoch), epoch: p.epoch, since: p.since}
	if p.err != nil {
		if p.alone && slices.Contains(ranks, g.w.worldRank) && g.id != worldID { // in the world that is the loss of this rank
			g.w.abandonGroup(b, ranks, p.err)
		}
		return b, p, p.err
	}
	faultpoint.Hit(faultpoint.NewGroup)
	for r, s := range g.worldRanks {
		if !p.active.Has(s) {
			continue
		}
		x := out[r*proposalBytes:]
		if binary.LittleEndian.Uint64(x) != d {
			return b, p, fmt.Errorf("%w: rank %d creates the group with other ranks or Options than rank %d (ranks %v, %+v): pass the same on all ranks", ErrMismatch, s, g.w.worldRank, ranks, opts)
		}
		b.createdAt = max(b.createdAt, binary.LittleEndian.Uint64(x[8:])+1)
		if slices.Contains(ranks, s) {
			p.timeout = max(p.timeout, time.Duration(binary.LittleEndian.Uint64(x[16:])))
		}
	}
	g.w.advanceClock(b.createdAt)
	return b, p, nil
}

// childID names the group that operation seq makes. Nobody has to complete it for that, so that one who gave it up can say
// what it will not be in. In a Raise group a number comes again after a loss, but an operation stays in the version in
// which it was issued; in a Continue group it may be redone in a later one, but its number does not come again.
func (g *Group) childID(seq, epoch uint64) uint64 {
	if g.opts.Mode != Raise {
		epoch = 0
	}
	le := binary.LittleEndian
	h := wire.Hash(wire.Hash(0, le.Uint64(g.w.identity.World[:])), le.Uint64(g.w.identity.World[8:]))
	h = wire.Hash(wire.Hash(wire.Hash(h, g.id), epoch), seq) &^ (1 << 63)
	if h <= worldID {
		h += worldID + 1
	}
	return h
}

// proposed is how the operation that makes a group ended.
type subResult struct {
	seq, epoch uint64 // 0: it was not issued
	since      uint64
	active     Set
	ver        *collectives.Version
	timeout    time.Duration // the largest among the members of the new group
	err        error
	alone      bool // it ended so here, whatever it did for the others
}

// propose is doIn for the operation that makes a group.
func (g *Group) propose(ctx context.Context, call *collectives.Call) (p subResult) {
	if g.aborted.Load() != nil {
		p.err = g.awaitAbort(ctx)
		if p.err != nil {
			return p
		}
	}
	p.err = g.acquire(ctx)
	if p.err != nil {
		return p
	}
	defer g.release()
	p.since = g.w.epoch()
	w, err := g.issue(call, nil)
	if err != nil {
		p.err = err
		return p
	}
	p.seq, p.epoch = w.op.Seq, w.op.Ver.Epoch
	err = g.drive(ctx, w)
	switch {
	case !w.done.Load():
		p.alone, p.epoch = true, w.op.Ver.Epoch
		p.err = g.giveUp(fmt.Sprintf("creating a group (operation %d)", p.seq), err)
	case w.err != nil:
		p.alone, p.err = w.err == g.fatal, g.report(w)
	default:
		p.epoch, p.active, p.ver = w.res.Epoch, w.res.Active, w.op.Ver
		g.queue.recycleWork(w)
	}
	return p
}

// group is what the machine is told.
func (b *groupOrigin) group(ranks []int) fault.Group {
	fg := fault.Group{ID: b.id, Version: b.epoch}
	for _, s := range ranks {
		fg.Slots.Add(s)
	}
	return fg
}

// forsake fails a group that the others may make, or have made, and this process does not.
func (w *World) abandonGroup(b groupOrigin, ranks []int, why error) {
	fg := b.group(ranks)
	w.agent.Do(func() { w.failMissingGroup(fg, b.epoch, why) })
}

// create registers the group with the machine and makes its memory, on the loop, so that no view comes between. ms are its
// members in the version b.epoch. Views since then may have cut it already: others made it earlier.
func (w *World) create(ctx context.Context, b groupOrigin, ranks []int, opts Options, ms []collectives.Member) (*Group, error) {
	fg := b.group(ranks)
	for _, m := range ms {
		fg.Active.Add(m.Slot)
	}
	w.arena.Prepare(opts.shape(len(ranks))) // here, not on the loop: it takes its time
	var n *Group
	var err error
	var state atomic.Int32 // 1: the loop is done, or 2: we do not wait any more
	ch := make(chan struct{})
	w.agent.Do(func() {
		defer close(ch)
		if state.Load() == 2 {
			err = fmt.Errorf("rank %d gave up", w.worldRank)
		} else if missed := w.missed(b.since); missed > 0 {
			err = fmt.Errorf("rank %d was too slow: the view changed %d times while it created the group, and only the last %d views are kept", w.worldRank, missed, keptViews)
		} else {
			n, err = w.makeGroup(b.id, ranks, opts, b.epoch, ms)
			if err == nil && !state.CompareAndSwap(0, 1) {
				err = fmt.Errorf("rank %d gave up", w.worldRank)
				n.comm.Release(false)
				n.track.Close()
			}
		}
		if err != nil {
			w.failMissingGroup(fg, b.epoch, err)
			return
		}
		n.nameUse = b.use
		w.mu.Lock()
		w.groups.add(n, b.createdAt)
		born := w.views.at(b.epoch)
		n.noteHosts(&born)
		later := w.views.changesAfter(b.epoch)
		for i := range later {
			in := &later[i]
			for _, c := range in.Cuts {
				if c.Group == b.id && n.staysAfter(&c, in) {
					n.install(in, c, w.membersOf(ranks, &in.View, c.Absent))
				}
			}
			if c, ms := n.failedGroupChange(in); ms != nil {
				n.install(in, c, ms)
			}
		}
		w.mu.Unlock()
		w.agent.Step(fault.Created{Group: fg, Epoch: b.epoch})
		w.route(n)
	})
	var end error
	w.ground.Await(ctx, loopTimeout, ch, w.isOver)
	if !isClosed(ch) {
		end = w.overErr()
		if end == nil {
			end = ctx.Err()
		}
		if end == nil {
			end = fmt.Errorf("the event loop did not respond within %v", loopTimeout)
		}
	}
	if end != nil && state.CompareAndSwap(0, 2) {
		return nil, errs.During(fmt.Sprintf("new group %x", b.id), end)
	}
	for !isClosed(ch) {
		w.ground.Await(context.Background(), 0, ch)
	}
	if err != nil {
		return nil, errs.During(fmt.Sprintf("new group %x", b.id), err)
	}
	return n, nil
}

// loopAnswers is how long the loop may take to make a group.
const loopTimeout = 10 * time.Second

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// makeGroup is newGroup. If there is no room, that may be because groups that all have closed were not yet forgotten.
func (w *World) makeGroup(id uint64, ranks []int, opts Options, epoch uint64, ms []collectives.Member) (*Group, error) {
	n, err := newGroup(w, id, ranks, opts, epoch, 0, ms)
	if err != nil {
		w.tidy()
		n, err = newGroup(w, id, ranks, opts, epoch, 0, ms)
	}
	return n, err
}

// unmade fails for good, on all its members alike, a group that the others have and this process has not; it runs on the
// loop. Until that is agreed the group counts as one in which this process has returned from nothing.
func (w *World) failMissingGroup(fg fault.Group, epoch uint64, why error) {
	if w.markMissing(fg.ID) {
		w.agent.Step(fault.Created{Group: fg, Epoch: epoch})
		w.agent.Step(fault.Abort{Group: fg.ID, Reason: "it could not create the group: " + errs.Bare(why)})
	}
}

// lacks notes that this process has not a group that others have, and says that it has to be failed.
func (w *World) markMissing(id uint64) bool {
	w.mu.Lock()
	failed := w.views.hasFailed(id)
	w.mu.Unlock()
	w.routes.Remove(id)
	if failed {
		return false
	}
	if w.missingGroups == nil {
		w.missingGroups = map[uint64]struct{}{}
	}
	w.missingGroups[id] = struct{}{}
	return true
}

// closeWait is how long Close waits until those of other hosts have returned from it too.
const closeWait = 50 * time.Millisecond

// Close gives a subgroup up, in order: it is an operation of the group, after which nobody uses it any more. Its memory
// is free once all members have returned from it. If it cannot wait for them, for the end of ctx say, the group fails for
// good on all its members.
func (g *Group) Close(ctx context.Context) error {
	if g.id == worldID {
		return fmt.Errorf("serry: cannot close the world group; use World.Leave or World.Close")
	}
	if g.closedHere.Load() {
		return fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	if err := g.w.beginCall(); err != nil {
		return err // the others lose this rank in order, and keep the group
	}
	_, err := g.Barrier(ctx)
	for lost := (*RankLost)(nil); errors.As(err, &lost); { // alike on all: those who are left close it
		_, _, err = g.Resume(ctx)
		if err == nil {
			_, err = g.Barrier(ctx)
		}
	}
	g.stop()
	if err != nil { // nobody may wait for this rank, or use its memory when it is given back
		g.w.agent.Post(fault.Abort{Group: g.id, Reason: fmt.Sprintf("rank %d could not close the group: %s", g.w.worldRank, errs.Bare(err))})
	}
	g.closedByAll.Store(err == nil)
	g.closedHere.Store(true)
	g.w.agent.Do(func() {
		g.comm.Tell()
		g.w.tidyTimer.set(g.w.ground.Now())
	})
	if err == nil && g.comm.Remote() { // so that a group made next finds its memory free
		for end := g.w.ground.Now() + closeWait; !g.comm.Finished() && ctx.Err() == nil && g.w.ground.Now() < end; {
			g.w.ground.Await(ctx, 200*time.Microsecond)
		}
	}
	return err
}

// stop ends the progress goroutine.
func (g *Group) stop() {
	if g.closed.CompareAndSwap(false, true) {
		g.worker.stop()
		g.comm.Wake()
		g.p2p.Wake()
		if g.lock.tryLock() {
			g.ctxWaker.stop()
			g.release()
		}
	}
}
