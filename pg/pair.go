package pg

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
)

// Pair is a dispatch and its combine, which together are one operation of the group. The data from Dispatched is provisional until
// Combined has returned. Either Combined succeeds on all survivors, or all of them get a *RankLost.
//
// Each half has the group's timeout. A rank that delays its combine for longer than that after another rank's is late, like one that
// does not dispatch. The peers need neither this rank's Dispatched nor its Combined.
type Pair struct {
	e      exchange
	half   collectives.Op // the dispatch; the exchange's own operation is the combine
	active Set
	epoch  uint64
}

// StartPair publishes the dispatch half. It waits only for a free staging buffer, not for the peers' data. The group must have Mode
// Raise and Options.Pairs.
func (g *Group) StartPair(ctx context.Context, x *Exchange) (*Pair, error) {
	d := &g.driver
	if err := g.w.beginCall(ctx); err != nil {
		return nil, err
	}
	if err := d.enterExchange(ctx, x.Version); err != nil {
		return nil, err
	}
	defer d.release()
	p := d.pipe.queue.freePairs.take()
	if p == nil {
		p = newPair(d)
	}
	v := d.pipe.losses.newest()
	p.active, p.epoch, p.e.name = v.Active, v.Epoch, "dispatch"
	return p, p.e.start(ctx, &p.half, x)
}

func newPair(d *driver) *Pair {
	p := new(Pair)
	p.e.init(d, func() { d.pipe.queue.freePairs.put(p) })
	p.e.provisional = &p.half
	p.e.fill = func(r int, dst []byte) {
		d.pauseReceiving() // the program may copy much
		p.e.callbacks.Fill(r, dst)
	}
	return p
}

// Active returns the world ranks and the epoch of the pair. They are fixed when it starts.
func (p *Pair) Active() (Set, uint64) { return p.active, p.epoch }

// Dispatched waits until all active ranks have dispatched, and calls Take with their parts for this rank.
func (p *Pair) Dispatched(ctx context.Context) error {
	e, d := &p.e, p.e.w.d
	if e.taken {
		return fmt.Errorf("%w: Dispatched was called before", ErrOutOfStep)
	}
	if err := d.lock.acquire(ctx); err != nil {
		return err
	}
	defer d.release()
	return e.end(ctx, e.await(ctx, func() bool { return e.taken || e.w.done.Load() }))
}

// StartCombine publishes the combine half. Dispatched must have returned.
func (p *Pair) StartCombine(ctx context.Context, x *Exchange) error {
	e, w, d := &p.e, p.e.w, p.e.w.d
	if !e.taken || e.final() {
		return fmt.Errorf("%w: combine before its dispatch was received, or twice", ErrOutOfStep)
	}
	if err := d.lock.acquire(ctx); err != nil {
		return err
	}
	defer d.release()
	if err := d.pipe.applyEpochs(); err != nil || w.done.Load() {
		return e.end(ctx, err)
	}
	w.op.Call, w.op.Phase = e.call(1, x), 1
	if err := d.comm.Start(&w.op, p.half.Seq, p.half.Ver); err != nil {
		return err
	}
	e.current, e.name, e.sent, w.started = &w.op, "combine", false, 0
	err := e.awaitPublished(ctx)
	d.handToWorker()
	return e.end(ctx, err)
}

// Combined waits until all active ranks have combined and the outcome is decided, and calls Take with their parts for this rank. After
// it has succeeded, the Pair must not be used again.
func (p *Pair) Combined(ctx context.Context) (Result, error) {
	if !p.e.final() && !p.e.w.done.Load() {
		return Result{}, fmt.Errorf("%w: Combined before StartCombine", ErrOutOfStep)
	}
	return p.e.wait(ctx)
}
