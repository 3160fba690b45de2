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
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// proposalBytes is the size of each rank's contribution to Sub: a digest of ranks and options (8), its clock (8) and its timeout (8).
const proposalBytes = 24

// groupOrigin is a new group's identity, and the point at which it was created.
type groupOrigin struct {
	id        uint64
	createdAt uint64 // see groupDirectory
	use       uint64 // Group.nameUse
	epoch     uint64 // the epoch in which the creating operation completed
	since     uint64 // this process's epoch just before it took part in the creation; no member can have created the group in an earlier one
}

// Sub creates a subgroup of the given world ranks, which must be distinct ranks of g, in any order. nil means all of g's. Sub is an
// operation of g: every active member of g calls it with the same arguments, and those outside the subgroup get nil, nil. Close the
// subgroup when it is no longer needed, even after it has failed, to free its shared memory (Config.ArenaBytes).
//
// The errors are those of an operation of g. ErrMismatch means that the ranks passed different ranks or options, and that no group was
// created. If a member has no memory for the subgroup, or its ctx ends while the others create it, the subgroup fails permanently on all
// members. After a cancellation, that happens only if its program starts anything new.
func (g *Group) Sub(ctx context.Context, ranks []int, opts Options) (*Group, error) {
	if err := g.w.beginCall(ctx); err != nil {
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
	if err != nil || !slices.Contains(ranks, g.proc.rank) {
		return nil, err
	}
	opts.Timeout = p.timeout
	return g.w.create(ctx, b, ranks, opts, g.membersAmong(ranks, p.ver))
}

// membersAmong returns the members of a version that hold the given world ranks, renumbered for a group of those ranks.
func (g *groupCore) membersAmong(ranks []int, v *collectives.Version) (ms []collectives.Member) {
	for _, m := range g.comm.Members(v) {
		if r := slices.Index(ranks, m.Slot); r >= 0 {
			m.Rank = r
			ms = append(ms, m)
		}
	}
	return ms
}

// checkSubgroup validates the arguments for a new subgroup of g. It returns the ranks sorted, and the options with their defaults.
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

// agreeOnSubgroup runs the all_gather in which the ranks compare their arguments, and agree on the creation time and the timeout.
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
	binary.LittleEndian.PutUint64(in[8:], g.w.groups.advanceClock(0))
	binary.LittleEndian.PutUint64(in[16:], uint64(opts.Timeout))
	parts := make([]int, len(g.worldRanks))
	for i := range parts {
		parts[i] = proposalBytes
	}
	out := make([]byte, proposalBytes*len(parts))
	p = g.driver.propose(ctx, &collectives.Call{Kind: collectives.AllGather, DType: dtype.U8, In: in, Out: out, OutParts: parts})
	b = groupOrigin{id: g.childID(p.seq, p.epoch), epoch: p.epoch, since: p.since}
	if p.err != nil {
		// in the world's group, giving up evicts this rank, so the new group need not be failed
		if p.alone && slices.Contains(ranks, g.proc.rank) && g.id != worldID {
			g.w.abandonGroup(ctx, b, ranks, p.err)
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
			return b, p, fmt.Errorf("%w: rank %d creates the group with other ranks or Options than rank %d (ranks %v, %+v): pass the same on all ranks", ErrMismatch, s, g.proc.rank, ranks, opts)
		}
		b.createdAt = max(b.createdAt, binary.LittleEndian.Uint64(x[8:])+1)
		if slices.Contains(ranks, s) {
			p.timeout = max(p.timeout, time.Duration(binary.LittleEndian.Uint64(x[16:])))
		}
	}
	g.w.groups.advanceClock(b.createdAt)
	return b, p, nil
}

// childID returns the ID of the group that operation seq creates. It does not depend on the operation's result, so a rank that gave up
// can name the group that it will be missing from. In a Raise group, sequence numbers are reused after a loss but an operation never
// changes its epoch, so the ID includes the epoch. In a Continue group, an operation may be repeated in a later epoch but its number is
// never reused, so the ID leaves the epoch out.
func (g *groupCore) childID(seq, epoch uint64) uint64 {
	if g.opts.Mode != Raise {
		epoch = 0
	}
	le := binary.LittleEndian
	h := wire.Hash(wire.Hash(0, le.Uint64(g.proc.identity.World[:])), le.Uint64(g.proc.identity.World[8:]))
	h = wire.Hash(wire.Hash(wire.Hash(h, g.id), epoch), seq) &^ (1 << 63)
	if h <= worldID {
		h += worldID + 1
	}
	return h
}

// subResult is the outcome of the operation that creates a subgroup.
type subResult struct {
	seq, epoch uint64 // the operation's sequence number and epoch; both are 0 if it was not issued
	since      uint64
	active     Set
	ver        *collectives.Version
	timeout    time.Duration // the largest timeout among the members of the new group
	err        error
	alone      bool // err occurred only in this process, so the operation may have succeeded on the other ranks
}

// propose is like run, for the operation that creates a subgroup. It also returns what the new group's identity depends on.
func (d *driver) propose(ctx context.Context, call *collectives.Call) (p subResult) {
	p.err = d.enter(ctx)
	if p.err != nil {
		return p
	}
	defer d.release()
	p.since = d.views.epoch()
	w, err := d.issue(call, nil)
	if err != nil {
		p.err = err
		return p
	}
	p.seq, p.epoch = w.op.Seq, w.op.Ver.Epoch
	err = d.drive(ctx, w)
	switch {
	case !w.done.Load():
		p.alone, p.epoch = true, w.op.Ver.Epoch
		p.err = d.pipe.giveUp(fmt.Sprintf("creating a group (operation %d)", p.seq), err)
	case w.err != nil:
		p.alone, p.err = w.err == d.pipe.fatal, d.pipe.report(w)
	default:
		p.epoch, p.active, p.ver = w.res.Epoch, w.res.Active, w.op.Ver
		d.pipe.queue.recycleWork(w)
	}
	return p
}

// group describes the new group to the membership protocol.
func (b *groupOrigin) group(ranks []int) fault.Group {
	fg := fault.Group{ID: b.id, Version: b.epoch}
	for _, s := range ranks {
		fg.Slots.Add(s)
	}
	return fg
}

// create allocates a group and registers it with the membership protocol. Both happen on the event loop, so no view change can come
// between them. ms are the members in b.epoch. Other members may have created the group earlier, so create also installs the cuts that
// later view changes have for it.
func (w *World) create(ctx context.Context, b groupOrigin, ranks []int, opts Options, ms []collectives.Member) (*Group, error) {
	fg := b.group(ranks)
	for _, m := range ms {
		fg.Active.Add(m.Slot)
	}
	w.arena.Prepare(opts.shape(len(ranks))) // committing memory is too slow for the event loop, so do it here
	var n *Group
	var err error
	var state atomic.Int32 // 1: the loop has created the group; 2: the caller has given up
	ch := make(chan struct{})
	w.proc.agent.Do(func() {
		defer close(ch)
		if state.Load() == 2 {
			err = fmt.Errorf("rank %d gave up", w.proc.rank)
		} else if missed := w.views.missed(b.since); missed > 0 {
			err = fmt.Errorf("rank %d was too slow: the view changed %d times while it created the group, and only the last %d views are kept", w.proc.rank, missed, keptViews)
		} else {
			n, err = w.makeGroup(b.id, ranks, opts, b.epoch, ms)
			if err == nil && !state.CompareAndSwap(0, 1) {
				err = fmt.Errorf("rank %d gave up", w.proc.rank)
				n.comm.Release(false)
				n.track.Close()
			}
		}
		if err != nil {
			w.router.failMissing(fg, b.epoch, err)
			return
		}
		n.nameUse = b.use
		w.mu.Lock()
		born := w.views.at(b.epoch)
		n.forEP.noteHosts(n.worldRanks, &born)
		later := w.views.changesAfter(b.epoch)
		for i := range later {
			in := &later[i]
			for _, c := range in.Cuts {
				if c.Group == b.id && n.quitting.staysAfter(&c, in) {
					n.install(in, c, w.peers.membersOf(ranks, &in.View, c.Absent))
				}
			}
			if c, ms := n.failedGroupChange(in); ms != nil {
				n.install(in, c, ms)
			}
		}
		w.groups.add(n, b.createdAt) // only now may other goroutines find it
		w.mu.Unlock()
		w.proc.agent.Step(fault.Created{Group: fg, Epoch: b.epoch})
		w.router.add(n)
	})
	var end error
	w.proc.ground.Await(ctx, loopTimeout, ch, w.proc.life.ended())
	if isCancellation(ctx.Err()) { // giving up would fail the group for the others, and this wait is only local
		w.proc.ground.Await(context.Background(), loopTimeout, ch, w.proc.life.ended())
	}
	if !isClosed(ch) {
		end = w.proc.overErr()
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
		w.proc.ground.Await(context.Background(), 0, ch)
	}
	if err != nil {
		return nil, errs.During(fmt.Sprintf("new group %x", b.id), err)
	}
	return n, nil
}

// loopTimeout is how long a caller waits for the event loop to run its request.
const loopTimeout = 10 * time.Second

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// makeGroup calls newGroup. After an error it frees closed groups, which may be holding the memory, and tries once more.
func (w *World) makeGroup(id uint64, ranks []int, opts Options, epoch uint64, ms []collectives.Member) (*Group, error) {
	n, err := newGroup(w, id, ranks, opts, epoch, 0, ms)
	if err != nil {
		w.keeper.tidy()
		n, err = newGroup(w, id, ranks, opts, epoch, 0, ms)
	}
	return n, err
}

// closeWait is how long Close waits for the members on other hosts to complete its barrier too.
const closeWait = 50 * time.Millisecond

// Close closes a subgroup. It is the group's last operation, and all members must call it. The memory is freed once all of them have
// returned. If Close cannot wait for them, for example because the deadline of ctx passes, the group fails permanently on all members.
//
// After a cancellation, or during a panic, Close waits for nobody. Members that go on with the group see this rank as lost.
func (g *Group) Close(ctx context.Context) error {
	if g.id == worldID {
		return fmt.Errorf("serry: cannot close the world group; use World.Leave or World.Close")
	}
	if g.closedHere.Load() {
		return fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	if g.closesAlone(ctx) {
		return g.closeAlone(ctx)
	}
	if err := g.w.beginClosing(); err != nil {
		return err // this rank is leaving, and the others keep the group
	}
	_, err := g.driver.run(ctx, &collectives.Call{Kind: collectives.Barrier}, nil)
	for lost := (*RankLost)(nil); errors.As(err, &lost); { // all survivors get the same loss, so all of them repeat the barrier
		_, _, err = g.Resume(ctx)
		if err == nil {
			_, err = g.Barrier(ctx)
		}
	}
	if err != nil && g.closesAlone(ctx) {
		_ = g.closeAlone(ctx)
		return err
	}
	g.stop()
	if err != nil { // fail the group, so that peers neither wait for this rank nor read its memory after it is freed
		g.requestFailure(fmt.Sprintf("rank %d could not close the group: %s", g.proc.rank, errs.Bare(err)))
	}
	g.closedByAll.Store(err == nil)
	g.closedHere.Store(true)
	g.proc.agent.Do(func() {
		g.comm.Tell()
		g.w.keeper.tidyTimer.set(g.proc.ground.Now())
	})
	if err == nil && g.comm.Remote() { // wait briefly for the remote members, so that the next new group can reuse the memory
		for end := g.proc.ground.Now() + closeWait; !g.comm.Finished() && ctx.Err() == nil && g.proc.ground.Now() < end; {
			g.proc.ground.Await(ctx, 200*time.Microsecond)
		}
	}
	return err
}

// closesAlone reports whether this process seems to be ending, so that the other members are not closing the group.
func (g *Group) closesAlone(ctx context.Context) bool {
	if g.proc.overErr() != nil || g.comm.Failed() || g.aborted.Load() != nil {
		return false
	}
	return g.proc.interrupted.ending.Load() || isCancellation(ctx.Err()) || bug.Panicking()
}

func (g *Group) closeAlone(ctx context.Context) error {
	_, err := g.quit(context.WithoutCancel(ctx))
	return cmp.Or(err, ctx.Err())
}

// stop marks the group as closed, wakes its callers, and ends the progress goroutine.
func (g *Group) stop() {
	if g.closed.CompareAndSwap(false, true) {
		g.driver.stop()
		g.messages.box.Wake()
	}
}
