package ep

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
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

func (p *pgGroup) Active() (route.Ranks, uint64) { return activeRanks(portOf(p.g)) }

func activeRanks(p port) (route.Ranks, uint64) {
	ranks, version := p.Active()
	return *ranks, version
}

// ranksOf converts a set of world ranks to ranks of the group g.
func ranksOf(g *pg.Group, set pg.Set) (r route.Ranks) {
	for i, s := range g.Slots() {
		if set.Has(s) {
			r.Add(i)
		}
	}
	return r
}

// port gives access to those parts of a pg.Group that are not exported. Package pg provides it through package epport.
type port interface {
	Blocks() *collectives.Blocks
	Private(ctx context.Context, purpose string) (g *pg.Group, found bool, err error)
	Start(ctx context.Context, x *pg.Exchange, serving bool) (*pg.Pair, error)
	CanStart() (now, later bool)
	Serve(complete bool) (moved, more bool)
	Outcome(x *pg.Pair) (ended bool, err error)
	Attend(on bool)
	WhileWaiting(serve func() (moved, more bool))
	Sleep(check func() bool)
	Remote() bool
	BeforeAdmission(finish func(context.Context))
	InBackground(f func())
	Abandon()
	Active() (*pg.Set, uint64)
	GiveUp(err error)
	OnCarryOn(f func())
	CarryOn(ctx context.Context)
	Place() (iteration, boundary, admitted uint64)
	AlignBoundaries(own, theirs uint64)
	SetNeeds(needs func(active, leaving pg.Set) bool)
	Needed(worldRanks pg.Set) bool
	Uncombined(delta int)
	SetTimeout(d time.Duration)
	Timeout() time.Duration
	GPUFailed(err error) error
	Drain(ctx context.Context)
	Quit(ctx context.Context) (abandoned bool, err error)
	Refuse()
	Hosts() []uint64
	SetJoinerState(state func() []byte)
	Inherited() []byte
	Log() *slog.Logger
	Work() epport.WorkMeter
	CountMissingExperts(delta int)
	CountExpertsAtRisk(rank, host int)
	CheckLoad(name string) error
	LoadExperts(name string, byRank [][]int) error
}

func portOf(g *pg.Group) port { return epport.Of(g).(port) }

// portBehind returns the port of the process group that runs a Group's dispatches. It returns nil if the Group is the caller's own
// implementation.
func portBehind(g Group) port {
	switch g := g.(type) {
	case *privateGroup:
		return g.dispatch.port
	case *pgGroup:
		return portOf(g.g)
	}
	return nil
}

// optionsOf returns the options of the process group that the caller has passed.
func optionsOf(g Group) pg.Options {
	switch g := g.(type) {
	case *privateGroup:
		return g.parent.Options()
	case *pgGroup:
		return g.g.Options()
	}
	return pg.Options{}
}

// memoryOf returns the shared memory that a Group offers.
func memoryOf(g Group) sharedMemory {
	switch g := g.(type) {
	case *privateGroup:
		combine := g.combine.port.Blocks()
		return sharedMemory{dispatch: g.dispatch.port.Blocks(), combine: combine, own: combine}
	case *pgGroup:
		all := portOf(g.g).Blocks()
		if all.Capped() { // shared memory is limited, so use it only for the rows that peers read
			return sharedMemory{dispatch: all, combine: all}
		}
		return sharedMemory{dispatch: all, combine: all, own: all}
	}
	return sharedMemory{}
}

func (p *pgGroup) StartPair(ctx context.Context, x *Exchange) (Pair, error) {
	q := p.pair()
	pp, err := p.g.StartPair(ctx, q.half(0, x))
	if err != nil {
		p.free(q)
		return nil, translate(err)
	}
	q.p = pp
	return q, nil
}

// translate wraps an error of package pg in the corresponding error of this package.
func translate(err error) error {
	if err == nil {
		return nil
	}
	var l *pg.RankLost
	switch {
	case errors.As(err, &l):
		return &RankLost{Lost: l.Lost, Epoch: l.Epoch, Err: err}
	case errors.Is(err, pg.ErrMoved):
		return fmt.Errorf("%w: %w", ErrMoved, err)
	}
	return err
}

// pgPair is the Pair of a pgGroup. Completed pairs are reused, so that a step allocates nothing.
type pgPair struct {
	g    *pgGroup
	p    *pg.Pair
	give [2]pg.Exchange
	take [2]func(parts [][]byte)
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
	for i := range q.give {
		q.give[i].Take = func(parts [][]byte) error { q.take[i](parts); return nil }
	}
	return q
}

func (p *pgGroup) free(q *pgPair) {
	p.mu.Lock()
	defer p.mu.Unlock()
	q.p, q.take = nil, [2]func([][]byte){}
	p.freePairs = append(p.freePairs, q)
}

// half converts x to a pg.Exchange. i is 0 for the dispatch and 1 for the combine.
func (q *pgPair) half(i int, x *Exchange) *pg.Exchange {
	e := &q.give[i]
	e.Version, e.Sizes, e.Fill, e.Digest = x.Version, x.Sizes, x.Fill, x.Digest
	q.take[i] = x.Take
	return e
}

func (q *pgPair) Dispatched(ctx context.Context) error { return translate(q.p.Dispatched(ctx)) }

func (q *pgPair) StartCombine(ctx context.Context, x *Exchange) error {
	return translate(q.p.StartCombine(ctx, q.half(1, x)))
}

func (q *pgPair) Combined(ctx context.Context) (Result, error) {
	r, err := q.p.Combined(ctx)
	if err != nil {
		return Result{}, translate(err)
	}
	res := Result{Seq: r.Seq, Epoch: r.Epoch, Active: ranksOf(q.g.g, r.Active)}
	q.g.free(q)
	return res, nil
}

// Abandon implements Pair. It has nothing to do, because pg has already dropped the pair after a RankLost.
func (q *pgPair) Abandon() {}
