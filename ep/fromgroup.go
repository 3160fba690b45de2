package ep

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// FromGroup adapts a process group to the Group interface. g must have Options{Mode: pg.Raise, Pairs: true}.
//
// Deprecated: Only [Open] takes a Group. Pass the process group to [New].
func FromGroup(g *pg.Group) Group { return &pgGroup{g: g} }

// pgGroup is the Group that FromGroup returns. mu guards freePairs.
//
// A dispatch and its combine are one operation of a Raise group. A dispatch is useless without its combine, and since both have one
// sequence number, a cut either keeps both or undoes both. The first operation after the cut fails on every survivor, whether or not it was
// issued, so all survivors repeat the same steps. pg cannot repeat a half itself, because it does not know the routing.
type pgGroup struct {
	g         *pg.Group
	mu        sync.Mutex
	freePairs []*pgPair
}

func (p *pgGroup) Rank() int      { return p.g.Rank() }
func (p *pgGroup) Size() int      { return p.g.Size() }
func (p *pgGroup) Depth() int     { return p.g.Options().Depth }
func (p *pgGroup) SlotBytes() int { return p.g.Options().SlotBytes }

func (p *pgGroup) Active() (route.Ranks, uint64) { return activeRanks(p.g) }

func (p *pgGroup) StartPair(ctx context.Context, x *Exchange) (Pair, error) {
	q := p.pair()
	pp, err := p.g.StartPair(ctx, q.half(x))
	if err != nil {
		return nil, translate(err)
	}
	q.p = pp
	return q, nil
}

// translate wraps an error of package pg in the corresponding error of this package.
func translate(err error) error {
	if loss := asLoss(err); loss != nil {
		return loss
	}
	if errors.Is(err, pg.ErrMoved) {
		return fmt.Errorf("%w: %w", ErrMoved, err)
	}
	return err
}

// pgPair is the Pair of a pgGroup. Completed pairs are reused, so that a step allocates nothing.
type pgPair struct {
	g    *pgGroup
	p    *pg.Pair
	call pg.Exchange
	take func(parts [][]byte)
}

func (p *pgGroup) pair() *pgPair {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.freePairs); n > 0 {
		q := p.freePairs[n-1]
		p.freePairs = p.freePairs[:n-1]
		return q
	}
	q := &pgPair{g: p}
	q.call.Take = func(parts [][]byte) error { q.take(parts); return nil }
	return q
}

// half converts x to a pg.Exchange.
func (q *pgPair) half(x *Exchange) *pg.Exchange {
	q.call.Version, q.call.Sizes, q.call.Fill, q.call.Digest, q.take = x.Version, x.Sizes, x.Fill, x.Digest, x.Take
	return &q.call
}

func (q *pgPair) Dispatched(ctx context.Context) error { return translate(q.p.Dispatched(ctx)) }

func (q *pgPair) StartCombine(ctx context.Context, x *Exchange) error {
	return translate(q.p.StartCombine(ctx, q.half(x)))
}

func (q *pgPair) Combined(ctx context.Context) (Result, error) {
	r, err := q.p.Combined(ctx)
	if err != nil {
		return Result{}, translate(err)
	}
	q.g.mu.Lock()
	defer q.g.mu.Unlock()
	q.p, q.take, q.g.freePairs = nil, nil, append(q.g.freePairs, q)
	return resultOf(q.g.g, r), nil
}

// Abandon implements Pair. It has nothing to do, because pg has already dropped the pair after a RankLost.
func (q *pgPair) Abandon() {}
