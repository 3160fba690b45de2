package ep

import (
	"context"
	"errors"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// privateGroups is the backend of a Buffer from New. Dispatches run in one process group and combines in another, and each half is decided
// separately. Survivors therefore agree on whether a dispatch has happened, and a combine can be repeated alone. With two groups, ranks
// need not agree on how the halves of overlapping steps interleave.
type privateGroups struct {
	core              *bufferCore
	parent            *pg.Group
	dispatch, combine exchangeQueue
	attended          bool  // see attend
	err               error // the error with which the groups have failed permanently, or nil
}

// connect makes the bufferCore, once both groups are open.
func (p *privateGroups) connect() {
	dispatch, combine, opts := p.dispatch.g.Internal(portKey), p.combine.g.Internal(portKey), p.dispatch.g.Options()
	c := &bufferCore{backend: p, rank: p.parent.Rank(), limits: limits{depth: opts.Depth, stagingBytes: opts.SlotBytes},
		mem:      &memory{dispatch: dispatch.Blocks(), combine: combine.Blocks(), own: combine.Blocks(), readers: route.All(route.MaxRanks)},
		topology: topology{options: p.parent.Options(), mayRelay: true},
		progress: &progress{groups: p, wakeup: make(chan struct{}, 1)}}
	p.core, p.dispatch.takesEarly = c, true
	c.useGroup(p.dispatch.g)
	combine.SetNeeds(c.holders.needs)
	p.dispatch.serveFor(&p.combine)
	p.combine.serveFor(&p.dispatch)
	dispatch.BeforeAdmission(p.finishAbandoned)
	combine.BeforeAdmission(p.finishAbandoned)
}

func (p *privateGroups) Size() int                     { return p.parent.Size() }
func (p *privateGroups) Active() (route.Ranks, uint64) { return activeRanks(p.dispatch.g) }

func (p *privateGroups) runPair(ctx context.Context, dispatch, combine *Exchange) error {
	x, y := &queuedExchange{Exchange: *dispatch}, &queuedExchange{Exchange: *combine}
	p.dispatch.add(x, true)
	p.combine.add(y, true)
	if err := p.wait(ctx, &p.dispatch, x); err != nil {
		return err
	}
	return p.wait(ctx, &p.combine, y)
}

func (p *privateGroups) begin(ctx context.Context, b *Buffer, _ DType) error {
	if p.err != nil {
		p.dispatch.g.Internal(portKey).CarryOn(ctx)
	}
	return b.steps.makeRoom(ctx)
}

func (p *privateGroups) startDispatch(ctx context.Context, s *stepState) error {
	if p.err != nil {
		return p.err
	}
	p.dispatch.add(&s.disp.queuedExchange, true)
	p.combine.add(&s.comb.queuedExchange, false) // reserves its position in the order of combines
	p.combine.g.Internal(portKey).Uncombined(1)
	return p.fail(ctx, p.dispatch.publish(ctx))
}

func (p *privateGroups) awaitDispatch(ctx context.Context, s *stepState) error {
	return p.wait(ctx, &p.dispatch, &s.disp.queuedExchange)
}

func (p *privateGroups) startCombine(ctx context.Context, s *stepState) error {
	if p.err != nil {
		return p.err
	}
	s.comb.ready = true
	return p.fail(ctx, p.combine.publish(ctx))
}

func (p *privateGroups) awaitCombine(ctx context.Context, s *stepState) error {
	err := p.wait(ctx, &p.combine, &s.comb.queuedExchange)
	if err == nil {
		p.combine.g.Internal(portKey).Uncombined(-1)
	}
	return err
}

func (p *privateGroups) wait(ctx context.Context, l *exchangeQueue, e *queuedExchange) error {
	if p.err != nil {
		return p.err
	}
	p.attend(true)
	return p.fail(ctx, l.wait(ctx, e))
}

// fail ends both groups if err is not nil. Otherwise a peer could wait in one group for a rank that failed in the other.
func (p *privateGroups) fail(ctx context.Context, err error) error {
	if err == nil || p.err != nil {
		return err
	}
	p.err = err
	cause := ctx.Err()
	interrupted := errors.Is(err, cause) && !errors.Is(cause, context.DeadlineExceeded)
	for _, l := range []*exchangeQueue{&p.dispatch, &p.combine} {
		if interrupted {
			l.g.Internal(portKey).GiveUp(cause)
		} else {
			l.g.Abort("its expert-parallel buffer has failed: " + err.Error())
			l.g.Internal(portKey).Abandon()
		}
	}
	return err
}

// leave makes this rank a lost rank of the Buffer. Its later steps fail with why.
func (p *privateGroups) leave(why error) {
	p.core.progress.enter()
	defer p.core.progress.leave()
	p.err = why
	// Quit does not wait for other ranks, so it needs no deadline.
	_, _ = p.dispatch.g.Internal(portKey).Quit(context.Background())
	_, _ = p.combine.g.Internal(portKey).Quit(context.Background())
}

// close takes this rank out of both groups, and frees the memory of its steps.
//
// Quit only notifies the other ranks. It causes a view change only if one of them keeps using the group, or after five seconds. If every
// close changed the view, a large world whose ranks close a Buffer one by one would go through more views than pg keeps, and a group that
// is created meanwhile would fail.
func (p *privateGroups) close(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx) // Quit does not wait for other ranks, so it should finish even if ctx has ended
	dispatching, first := p.dispatch.g.Internal(portKey).Quit(ctx)
	combining, second := p.combine.g.Internal(portKey).Quit(ctx)
	p.core.steps.releaseAll()
	if dispatching || combining { // operations were abandoned and peers may never finish reading their rows, so Drain must not wait for that
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		cancel()
	}
	p.dispatch.g.Internal(portKey).Drain(ctx)
	p.combine.g.Internal(portKey).Drain(ctx)
	return errors.Join(first, second)
}
