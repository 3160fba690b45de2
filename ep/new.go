package ep

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// New makes a Buffer for the ranks of g, which may be any process group; for a World w, pass w.Group. All active ranks of g call it with
// equal configurations, and in the same order if they make several. A replacement makes the same calls, and thereby joins the others'
// Buffers. No size needs to be configured, because memory is allocated for the rows that each step really moves.
//
// The Buffer communicates in private groups with g's timeout, so operations of g may run between dispatch and combine. It differs from one
// made by Open in these ways:
//
//   - A loss is reported only by Result, Fail or Step, at the same call on all survivors, and separately for each step. A
//     dispatch that a loss interrupts is redone over the live replicas, without an error.
//   - Tokens of the wrong type, and an Output of Step that does not fit, fail the step on all ranks.
//   - The policy Continue is available.
//   - The received rows may be overwritten with the results and passed to StartCombine, which then copies nothing. They
//     must not be written after that.
//   - Result sums straight into its Output, which is undefined if this rank is evicted during the call.
//   - A rank that closes its Buffer is a lost rank for those that go on.
//   - A replacement whose configuration differs from that of the others fails alone, with *ErrMismatch. Its Placement is compared
//     in its steps, because the others may set theirs until then. If it differs, the replacement is evicted.
//
// Errors are those of Open.
func New(ctx context.Context, g *pg.Group, cfg Config) (*Buffer, error) {
	if g == nil {
		return nil, errors.New("ep: New needs a group, and this rank has none: only members of a subgroup call it")
	}
	p := &privateGroup{parent: g}
	var err error
	if cfg.Joining, err = p.dispatch.open(ctx, g, "dispatch"); err != nil {
		return nil, fmt.Errorf("ep: %w", err)
	}
	if _, err = p.combine.open(ctx, g, "combine"); err != nil {
		_, _ = p.dispatch.port.Quit(ctx)
		return nil, fmt.Errorf("ep: %w", err)
	}
	var b *Buffer
	var from inherited
	if cfg.Joining {
		from, err = inherit(p.dispatch.port.Inherited(), &cfg, g)
	}
	if err == nil {
		b, err = Open(ctx, p, cfg)
	}
	if err != nil {
		if cfg.Joining {
			portOf(g).Refuse()
		}
		_ = p.close(ctx, func() {})
		return nil, err
	}
	b.inheritance = newInheritance(b, from)
	p.dispatch.port.SetJoinerState(b.inheritance.encode)
	return b, nil
}

// privateGroup is the Group of a Buffer from New. Dispatches run in one process group and combines in another, and each half is decided
// separately. Survivors therefore agree on whether a dispatch has happened, and a combine can be repeated alone. With two groups, ranks
// need not agree on how the halves of overlapping steps interleave. The Buffer's lock guards it.
type privateGroup struct {
	parent            *pg.Group
	dispatch, combine exchangeQueue
	freePairs         []*privatePair
	attended          bool  // see attend
	err               error // the error with which the groups have failed permanently, or nil
}

func (p *privateGroup) Rank() int                     { return p.parent.Rank() }
func (p *privateGroup) Size() int                     { return p.parent.Size() }
func (p *privateGroup) Depth() int                    { return p.dispatch.g.Options().Depth }
func (p *privateGroup) SlotBytes() int                { return p.dispatch.g.Options().SlotBytes }
func (p *privateGroup) Active() (route.Ranks, uint64) { return activeRanks(p.dispatch.port) }

func (p *privateGroup) StartPair(ctx context.Context, x *Exchange) (Pair, error) {
	if p.err != nil {
		return nil, p.err
	}
	var q *privatePair
	if n := len(p.freePairs); n > 0 {
		q, p.freePairs = p.freePairs[n-1], p.freePairs[:n-1]
	} else {
		q = &privatePair{p: p}
	}
	p.dispatch.add(&q.dispatch, x)
	p.combine.add(&q.combine, nil) // reserves its position in the order of combines
	p.combine.port.Uncombined(1)
	if err := p.dispatch.publish(ctx); err != nil {
		return nil, p.fail(ctx, err)
	}
	return q, nil
}

// fail ends both groups if err is not nil. Otherwise a peer could wait in one group for a rank that failed in the other.
func (p *privateGroup) fail(ctx context.Context, err error) error {
	if err == nil || p.err != nil {
		return err
	}
	p.err = err
	cause := ctx.Err()
	interrupted := errors.Is(err, cause) && !errors.Is(cause, context.DeadlineExceeded)
	for _, l := range []*exchangeQueue{&p.dispatch, &p.combine} {
		if interrupted {
			l.port.GiveUp(cause)
		} else {
			l.g.Abort("its expert-parallel buffer has failed: " + err.Error())
			l.port.Abandon()
		}
	}
	return err
}

// close takes this rank out of both groups, calls release once they no longer touch the memory of its steps, and frees that memory.
//
// Quit only notifies the other ranks. It causes a view change only if one of them keeps using the group, or after five seconds. If every
// close changed the view, a large world whose ranks close a Buffer one by one would go through more views than pg keeps, and a group that
// is created meanwhile would fail.
func (p *privateGroup) close(ctx context.Context, release func()) error {
	ctx = context.WithoutCancel(ctx) // Quit does not wait for other ranks, so it should finish even if ctx has ended
	dispatching, first := p.dispatch.port.Quit(ctx)
	combining, second := p.combine.port.Quit(ctx)
	release()
	if dispatching || combining { // operations were abandoned and peers may never finish reading their rows, so Drain must not wait for that
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		cancel()
	}
	p.dispatch.port.Drain(ctx)
	p.combine.port.Drain(ctx)
	return errors.Join(first, second)
}

// privatePair is the Pair of a privateGroup. Completed pairs are reused, so that a step allocates nothing.
type privatePair struct {
	p                 *privateGroup
	dispatch, combine queuedExchange
}

func (q *privatePair) Dispatched(ctx context.Context) error {
	if q.p.err != nil {
		return q.p.err
	}
	q.p.attend(true)
	return q.p.fail(ctx, q.p.dispatch.wait(ctx, &q.dispatch))
}

func (q *privatePair) StartCombine(ctx context.Context, x *Exchange) error {
	if q.p.err != nil {
		return q.p.err
	}
	q.combine.setExchange(x)
	return q.p.fail(ctx, q.p.combine.publish(ctx))
}

func (q *privatePair) Combined(ctx context.Context) (Result, error) {
	p := q.p
	if p.err != nil {
		return Result{}, p.err
	}
	p.attend(true)
	if err := p.combine.wait(ctx, &q.combine); err != nil {
		return Result{}, p.fail(ctx, err)
	}
	p.combine.port.Uncombined(-1)
	p.freePairs = append(p.freePairs, q)
	return q.combine.result, nil
}

// Abandon implements Pair. It has nothing to do, because a pair ends early only when the groups have failed.
func (q *privatePair) Abandon() {}
