package pg

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives"
)

// Exchange describes one half of a Pair: what this rank sends to each member, and how it reads what they send. Every active member must
// run it, even with nothing to send. A rank sends at most Options.SlotBytes in each half, and memory is committed only for what it
// sends.
type Exchange struct {
	// Version is the group's epoch for which Sizes were computed, or 0 for any. If the epoch has changed, and no loss must be reported
	// first, StartPair sends nothing and returns ErrMoved. StartCombine ignores it.
	Version uint64
	// Sizes[r] is the number of bytes for rank r, and is ignored if that rank is not active. Its length is the group's Size. The parts
	// lie back to back, so multiples of 16 keep them aligned.
	Sizes []int
	// Fill writes the part for rank r into dst, straight into shared memory. It is called once for each active rank, in
	// rank order, before Start returns.
	Fill func(r int, dst []byte)
	// Take reads the received parts in place: parts[r] is from rank r, or nil if that rank is not active. It runs on the waiting
	// goroutine once all parts have arrived, and they are valid only during the call. If they change meanwhile, Take is called again,
	// and only the last call counts. An error means that the data is invalid, and fails the group on all members.
	Take func(parts [][]byte) error
	// Digest must be equal on all ranks, else the group fails with ErrMismatch.
	Digest uint64
}

// Pair is a dispatch and its combine, which together are one operation of the group. The data from Dispatched is provisional until
// Combined has returned. Either Combined succeeds on all survivors, or all of them get a *RankLost.
//
// Each half has the group's timeout. A rank that delays its combine for longer than that after another rank's is late, like one that
// does not dispatch. The peers need neither this rank's Dispatched nor its Combined.
type Pair struct {
	d         *driver
	w         *Work
	active    Set
	epoch     uint64
	half      collectives.Op // the dispatch; w.op is the combine
	taken     bool
	combining bool
	sent      bool
	servedAt  time.Duration // when epPort.Serve first found it served
	single    bool          // there is no dispatch, and w.op is a single exchange (epPort.Start)

	// The current half has the program's callbacks in x. Its operation gets the wrappers, which are made once so that a step allocates nothing.
	x    Exchange
	fill func(r int, dst []byte)
	take func(parts [][]byte) error
}

// StartPair publishes the dispatch half. It waits only for a free staging buffer, not for the peers' data. The group must have Mode
// Raise and Options.Pairs.
func (g *Group) StartPair(ctx context.Context, x *Exchange) (*Pair, error) {
	if err := g.w.beginCall(ctx); err != nil {
		return nil, err
	}
	return g.driver.startPair(ctx, x, false)
}

func (d *driver) startPair(ctx context.Context, x *Exchange, single bool) (*Pair, error) {
	if !d.opts.Pairs || d.opts.Mode != Raise {
		return nil, fmt.Errorf("%w: dispatch needs a group with Options{Pairs: true, Mode: Raise}", ErrOutOfStep)
	}
	if err := d.enter(ctx); err != nil {
		return nil, err
	}
	defer d.release()
	if err := d.pipe.checkIssue(); err != nil {
		return nil, err
	}
	if x.Version != 0 && x.Version != d.pipe.losses.epoch() {
		return nil, ErrMoved
	}
	p := d.newPair()
	first := &p.half
	p.single, p.taken, p.combining = single, single, single
	if single {
		first = &p.w.op
	}
	first.Call, first.Phase, first.Provisional = p.exchange(0, x), 0, !single
	if err := d.comm.Start(first, d.pipe.queue.lastSeq()+1, d.pipe.losses.newest()); err != nil {
		return nil, err
	}
	d.pipe.queue.setSeq(d.pipe.queue.lastSeq() + 1)
	p.active, p.epoch = first.Ver.Active, first.Ver.Epoch
	d.reports.collectiveIssued()
	w := p.w
	w.pair, w.started = p, 0
	w.trace = d.track.Issue()
	w.op.Ver, w.op.Seq, w.op.Deadline = first.Ver, first.Seq, first.Deadline
	d.pipe.queue.push(w)
	d.pipe.publishArrival()
	err := d.stepAndRelock(ctx, func() bool { return d.pipe.advance() }, func() bool { return first.Published() || w.done.Load() }, w)
	if !w.done.Load() {
		d.trackIssue(w)
	}
	if single && err == nil && !d.pipe.queue.empty() {
		d.comm.StartPulls(&d.pipe.queue.head().op)
	}
	d.handToWorker()
	return p, p.end(ctx, err)
}

// newPair returns an unused Pair.
func (d *driver) newPair() *Pair {
	if p := d.pipe.queue.reusePair(); p != nil {
		p.taken, p.combining, p.sent, p.servedAt = false, false, false, 0
		p.w.recycle()
		return p
	}
	p := &Pair{d: d, w: &Work{d: d}}
	p.fill = func(r int, dst []byte) {
		if !p.single { // package ep writes only a header and an index
			d.pauseReceiving()
		}
		p.x.Fill(r, dst)
	}
	p.take = func(parts [][]byte) error {
		d.pauseReceiving()
		return p.x.Take(parts)
	}
	return p
}

// exchange returns the call for one half, with Sizes padded to the group's capacity.
func (p *Pair) exchange(half int, x *Exchange) collectives.Call {
	sizes, n := x.Sizes, len(p.d.worldRanks)
	if len(sizes) < n {
		if p.w.parts[half] == nil {
			p.w.parts[half] = make([]int, n)
		}
		sizes = p.w.parts[half]
		clear(sizes[copy(sizes, x.Sizes):])
	}
	c := collectives.Call{Kind: collectives.Exchange, InParts: sizes, Digest: x.Digest, Deadline: p.d.exchangeTimeout()}
	if x.Fill != nil && x.Take != nil { // otherwise the call is refused
		p.x, c.Fill, c.Take = Exchange{Fill: x.Fill, Take: x.Take}, p.fill, p.take
	}
	return c
}

// publish steps the current half until its data is sent, and reports whether it moved. Any driver may do that, but only the Pair's own
// caller takes the received parts.
func (p *Pair) publish() bool {
	o := &p.half
	if p.combining {
		o = &p.w.op
	}
	if p.sent {
		return false
	}
	if p.d.comm.Step(o, false) == collectives.Progress {
		return true
	}
	p.sent = o.Sent()
	return p.sent
}

// Active returns the world ranks and the epoch of the pair. They are fixed when it starts.
func (p *Pair) Active() (Set, uint64) { return p.active, p.epoch }

// Dispatched waits until all active ranks have dispatched, and calls Take with their parts for this rank.
func (p *Pair) Dispatched(ctx context.Context) error {
	if p.combining || p.taken {
		return fmt.Errorf("%w: Dispatched was called before", ErrOutOfStep)
	}
	if err := p.d.lock.acquire(ctx); err != nil {
		return err
	}
	defer p.d.release()
	return p.end(ctx, p.await(ctx, &p.half, func() bool { return p.taken || p.w.done.Load() }))
}

// step advances the queue, and the half o for which the caller is waiting.
func (p *Pair) step(o *collectives.Op, head bool) bool {
	d := p.d
	moved := d.pipe.advance()
	if p.w.done.Load() || o == &p.half && p.taken { // the half may have ended already, in the last check before the driver slept
		return true
	}
	return p.onStatus(o, d.comm.Step(o, head)) || moved
}

// onStatus handles the result of a step of the half o, and reports whether anything has changed.
func (p *Pair) onStatus(o *collectives.Op, status collectives.Status) bool {
	d := p.d
	switch status {
	case collectives.Progress:
		return true
	case collectives.Done:
		if o == &p.half {
			p.taken = true // the dispatch's memory is released only with the whole pair, since other hosts may still read it
			return true
		}
		d.pipe.finish(p.w, nil)
		if d.pipe.queue.isHead(p.w) {
			d.pipe.pop()
		}
		return true
	case collectives.Moved:
		_ = d.pipe.applyEpochs()
		return true
	case collectives.Broken:
		d.pipe.failOnGPUError(o.Err)
		return true
	case collectives.Mismatch:
		if d.pipe.losses.failure() != nil {
			d.pipe.finish(p.w, d.pipe.losses.failure())
			d.pipe.queue.removeIf(func(w *Work) bool { return w == p.w })
			return true
		}
		d.pipe.reportMismatch(o)
	}
	return false
}

// StartCombine publishes the combine half. Dispatched must have returned.
func (p *Pair) StartCombine(ctx context.Context, x *Exchange) error {
	if !p.taken || p.combining {
		return fmt.Errorf("%w: combine before its dispatch was received, or twice", ErrOutOfStep)
	}
	d := p.d
	if err := d.lock.acquire(ctx); err != nil {
		return err
	}
	defer d.release()
	if err := d.pipe.applyEpochs(); err != nil || p.w.done.Load() {
		return p.end(ctx, err)
	}
	p.w.op.Call, p.w.op.Phase = p.exchange(1, x), 1
	if err := d.comm.Start(&p.w.op, p.half.Seq, p.half.Ver); err != nil {
		return err
	}
	p.combining, p.sent, p.w.started = true, false, 0
	err := d.stepAndRelock(ctx, func() bool { return d.pipe.advance() }, func() bool { return p.w.op.Published() || p.w.done.Load() }, p.w)
	d.handToWorker()
	return p.end(ctx, err)
}

// Combined waits until all active ranks have combined and the outcome is decided, and calls Take with their parts for this rank. After
// it has succeeded, the Pair must not be used again.
func (p *Pair) Combined(ctx context.Context) (Result, error) {
	if !p.combining && !p.w.done.Load() {
		return Result{}, fmt.Errorf("%w: Combined before StartCombine", ErrOutOfStep)
	}
	d := p.d
	if err := d.lock.acquire(ctx); err != nil {
		return Result{}, err
	}
	defer d.release()
	if d.pipe.applyEpochs() == nil && !p.w.done.Load() {
		if first := d.pipe.queue.firstPair(); first != nil && first != p.w {
			return Result{}, fmt.Errorf("%w: operation %d must be combined before operation %d", ErrOutOfStep, first.op.Seq, p.w.op.Seq)
		}
	}
	err := p.await(ctx, &p.w.op, p.w.done.Load)
	res := p.w.res
	err = p.end(ctx, err)
	if err == nil {
		d.pipe.queue.recyclePair(p)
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

// end returns the caller's error after a wait that ended with err. If ctx ended the wait, it gives the group up.
func (p *Pair) end(ctx context.Context, err error) error {
	if p.w.done.Load() {
		return p.d.pipe.report(p.w)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return p.d.pipe.giveUp(fmt.Sprintf("%s %d", p.what(), p.w.op.Seq), err)
	}
	return err
}
