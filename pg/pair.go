package pg

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives"
)

// Exchange is one half of a Pair: what this rank gives to each member, and what it takes from each. Every active member
// runs it, also with nothing to give. A rank gives at most Options.SlotBytes in each half; memory is committed for what it really gives.
type Exchange struct {
	// Version is that of the group for which Sizes were computed (0: any). If it is another by now, and no loss has to be
	// returned first, StartPair sends nothing and returns ErrMoved. StartCombine ignores it.
	Version uint64
	// Sizes[r] is the bytes for rank r (len: Size of the group). That of a rank that is not active is ignored. Parts begin
	// where the sizes before them end: multiples of 16 keep them aligned.
	Sizes []int
	// Fill writes the part for rank r into dst, straight into shared memory. It is called once for each active rank, in
	// rank order, before Start returns.
	Fill func(r int, dst []byte)
	// Take reads what the ranks gave, straight from where they have published it: parts[r] is rank r's for us, nil if it
	// is not active. It is called on the waiting goroutine once all have arrived; parts are valid during the call. If they
	// changed under its hands it is called again: the last call counts. An error says that the data makes no sense, and
	// fails the group for all.
	Take func(parts [][]byte) error
	// Digest must be equal on all ranks, else the group fails with ErrMismatch.
	Digest uint64
}

// Pair is a dispatch and its combine: one operation of the group, with one outcome. What Dispatched gave is provisional
// until Combined has returned. All survivors get success from Combined, or all get *RankLost for the pair.
//
// Each half has the group's deadline: a rank that stays in its own code between the two, longer than that after another has
// combined, is as late as one that does not dispatch.
type Pair struct {
	g         *Group
	w         *Work
	active    Set
	epoch     uint64
	half      collectives.Op // the dispatch half; w.op is combine
	taken     bool
	combining bool
	sent      bool
	single    bool // it has no dispatch half: it is one exchange, decided by itself (epPort.Start)
}

// StartPair publishes the dispatch half; it waits for no peer, but for room in the slots. Raise groups with
// Options.Pairs only.
func (g *Group) StartPair(ctx context.Context, x *Exchange) (*Pair, error) {
	return g.startPair(ctx, x, false)
}

func (g *Group) startPair(ctx context.Context, x *Exchange, single bool) (*Pair, error) {
	if err := g.w.beginCall(); err != nil {
		return nil, err
	}
	if !g.opts.Pairs || g.opts.Mode != Raise {
		return nil, fmt.Errorf("%w: dispatch needs a group with Options{Pairs: true, Mode: Raise}", ErrOutOfStep)
	}
	if g.aborted.Load() != nil {
		if err := g.awaitAbort(ctx); err != nil {
			return nil, err
		}
	}
	if err := g.acquire(ctx); err != nil {
		return nil, err
	}
	defer g.release()
	if err := g.checkIssue(); err != nil {
		return nil, err
	}
	if x.Version != 0 && x.Version != g.losses.epoch() {
		return nil, ErrMoved
	}
	p := g.newPair()
	first := &p.half
	p.single, p.taken, p.combining = single, single, single
	if single {
		first = &p.w.op
	}
	first.Call, first.Phase, first.Provisional = p.exchange(0, x), 0, !single
	if err := g.comm.Start(first, g.queue.lastSeq()+1, g.losses.newest()); err != nil {
		return nil, err
	}
	g.queue.setSeq(g.queue.lastSeq() + 1)
	p.active, p.epoch = first.Ver.Active, first.Ver.Epoch
	g.collectiveIssued()
	w := p.w
	w.pair, w.started = p, 0
	w.trace = g.track.Issue()
	w.op.Ver, w.op.Seq, w.op.Deadline = first.Ver, first.Seq, first.Deadline
	g.queue.push(w)
	g.publishOwedCombine()
	err := g.stepAndRelock(ctx, func() bool { return g.advance() }, func() bool { return first.Published() || w.done.Load() }, w)
	if !w.done.Load() {
		g.trackIssue(w)
	}
	if single && err == nil && !g.queue.empty() {
		g.comm.StartPulls(&g.queue.head().op)
	}
	return p, p.end(ctx, err)
}

// newPair returns an unused Pair.
func (g *Group) newPair() *Pair {
	if p := g.queue.reusePair(); p != nil {
		p.taken, p.combining, p.sent = false, false, false
		p.w.recycle()
		return p
	}
	return &Pair{g: g, w: &Work{g: g}}
}

// exchange is the call of a half, with sizes for all slots that the group can ever have.
func (p *Pair) exchange(half int, x *Exchange) collectives.Call {
	sizes, n := x.Sizes, len(p.g.worldRanks)
	if len(sizes) < n {
		if p.w.parts[half] == nil {
			p.w.parts[half] = make([]int, n)
		}
		sizes = p.w.parts[half]
		clear(sizes[copy(sizes, x.Sizes):])
	}
	timeout := epPort{p.g}.Timeout()
	return collectives.Call{Kind: collectives.Exchange, InParts: sizes, Fill: x.Fill, Take: x.Take, Digest: x.Digest, Deadline: timeout}
}

// publish moves the half that has begun as far as it goes without its caller.
func (p *Pair) publish() bool {
	o := &p.half
	if p.combining {
		o = &p.w.op
	}
	if p.sent {
		return false
	}
	if p.g.comm.Step(o, false) == collectives.Progress {
		return true
	}
	p.sent = o.Sent()
	return p.sent
}

// Active is the set (slots of the world) and version that the pair runs with, fixed when it started.
func (p *Pair) Active() (Set, uint64) { return p.active, p.epoch }

// Dispatched waits until all active ranks have dispatched, and takes what is for us.
func (p *Pair) Dispatched(ctx context.Context) error {
	if p.combining || p.taken {
		return fmt.Errorf("%w: Dispatched was called before", ErrOutOfStep)
	}
	if err := p.g.acquire(ctx); err != nil {
		return err
	}
	defer p.g.release()
	return p.end(ctx, p.g.stepAndRelock(ctx, func() bool { return p.step(&p.half, true) }, func() bool { return p.taken || p.w.done.Load() }, p.w))
}

// step drives a half of which the caller waits for the end.
func (p *Pair) step(o *collectives.Op, head bool) bool {
	g := p.g
	moved := g.advance()
	if p.w.done.Load() || o == &p.half && p.taken { // it may have ended in the last look before a sleep
		return true
	}
	switch g.comm.Step(o, head) {
	case collectives.Progress:
		return true
	case collectives.Done:
		if o == &p.half {
			p.taken = true // it ends with the pair: other hosts may still read it
			return true
		}
		p.w.finish(nil)
		if g.queue.isHead(p.w) {
			g.pop()
		}
		return true
	case collectives.Moved:
		_ = g.applyEpochs()
		return true
	case collectives.Broken:
		g.failOnGPUError(o.Err)
		return true
	case collectives.Mismatch:
		if g.losses.failure() != nil {
			p.w.finish(g.losses.failure())
			g.queue.remove(p.w)
			return true
		}
		g.reportMismatch(o.Err)
	}
	return moved
}

// StartCombine publishes the combine half. Dispatched must have returned.
func (p *Pair) StartCombine(ctx context.Context, x *Exchange) error {
	if !p.taken || p.combining {
		return fmt.Errorf("%w: combine before its dispatch was received, or twice", ErrOutOfStep)
	}
	g := p.g
	if err := g.acquire(ctx); err != nil {
		return err
	}
	defer g.release()
	if err := g.applyEpochs(); err != nil || p.w.done.Load() {
		return p.end(ctx, err)
	}
	p.w.op.Call, p.w.op.Phase = p.exchange(1, x), 1
	if err := g.comm.Start(&p.w.op, p.half.Seq, p.half.Ver); err != nil {
		return err
	}
	p.combining, p.sent, p.w.started = true, false, 0
	err := g.stepAndRelock(ctx, func() bool { return g.advance() }, func() bool { return p.w.op.Published() || p.w.done.Load() }, p.w)
	g.publishOwedCombine()
	return p.end(ctx, err)
}

// owe publishes the first pair whose combine this rank has not published yet, for the peers that wait for it.
func (g *Group) publishOwedCombine() { g.comm.Owe(g.queue.firstUncombined()) }

// Combined waits until all active ranks have combined and the outcome is decided, and takes what is for us. When it has
// returned without an error the Pair is over, and must not be used any more.
func (p *Pair) Combined(ctx context.Context) (Result, error) {
	if !p.combining && !p.w.done.Load() {
		return Result{}, fmt.Errorf("%w: Combined before StartCombine", ErrOutOfStep)
	}
	g := p.g
	if err := g.acquire(ctx); err != nil {
		return Result{}, err
	}
	defer g.release()
	if g.applyEpochs() == nil && !p.w.done.Load() {
		if first := g.queue.firstPair(); first != nil && first != p.w {
			return Result{}, fmt.Errorf("%w: operation %d must be combined before operation %d", ErrOutOfStep, first.op.Seq, p.w.op.Seq)
		}
	}
	// What was started before the pair completes first.
	err := g.stepAndRelock(ctx, func() bool { return p.step(&p.w.op, g.queue.isHead(p.w)) }, func() bool { return p.w.done.Load() }, p.w)
	res := p.w.res
	err = p.end(ctx, err)
	if err == nil {
		g.queue.recyclePair(p)
	}
	return res, err
}

func (p *Pair) what() string {
	if p.single {
		return "exchange"
	}
	if p.combining {
		return "combine"
	}
	return "dispatch"
}

// end turns what ended a wait into what the caller gets.
func (p *Pair) end(ctx context.Context, err error) error {
	if p.w.done.Load() {
		return p.g.report(p.w)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return p.g.giveUp(fmt.Sprintf("%s %d", p.what(), p.w.op.Seq), err)
	}
	return err
}
