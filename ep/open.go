package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/compute/blocks"
)

// Open makes a Buffer over g. All active ranks of g must call it (but see Config.Joining). If their configurations differ, all return
// the same *ErrMismatch. If one is invalid, that rank returns the reason, and the others return *ErrPoisoned. With the policy Rerun,
// Open tolerates the loss of ranks.
//
// The group's staging buffer must have Config.DispatchBytes, and should have Config.SlotBytes.
//
// Deprecated: Use [New], which works on any group, needs no sizes and reports each loss at one call.
func Open(ctx context.Context, g Group, cfg Config) (*Buffer, error) {
	if need := openBytes(g.Size()); need > g.SlotBytes() {
		return nil, fmt.Errorf("ep: the group's slot has %d bytes, Open alone needs %d (Config.SlotBytes)", g.SlotBytes(), need)
	}
	a := adapt(g)
	return a.core.open(ctx, cfg, a.runPair)
}

// pairAdapter is the backend of a Buffer from Open. It runs each step as a Pair of the program's Group. A loss ends
// the steps after its cut, and the call that meets it reports it.
type pairAdapter struct {
	Group
	core          *bufferCore
	pairs         map[*stepState]Pair
	unreported    error  // a loss that ended a step whose handle was already released; the next StartDispatch returns it
	reportedEpoch uint64 // of the last loss that was returned to the caller
}

func adapt(g Group) *pairAdapter {
	a := &pairAdapter{Group: g, pairs: map[*stepState]Pair{}}
	c := &bufferCore{backend: a, rank: g.Rank(), mem: new(memory),
		limits: limits{depth: g.Depth(), stagingBytes: g.SlotBytes(), fixed: true, terse: true}}
	a.core = c
	if p, ok := g.(*pgGroup); ok {
		all := p.g.Internal(portKey).Blocks()
		c.mem.dispatch, c.mem.combine, c.topology.options = all, all, p.g.Options()
		if !all.Capped() { // limited shared memory is only for the rows that peers read
			c.mem.own = all
		}
		c.useGroup(p.g)
	}
	return a
}

func (a *pairAdapter) runPair(ctx context.Context, dispatch, combine *Exchange) error {
	p, err := a.StartPair(ctx, dispatch)
	if err != nil {
		return err
	}
	err = p.Dispatched(ctx)
	if err == nil {
		err = p.StartCombine(ctx, combine)
	}
	if err == nil {
		_, err = p.Combined(ctx)
	}
	if lossVersion(err) > 0 {
		p.Abandon()
	}
	return err
}

func (a *pairAdapter) begin(ctx context.Context, b *Buffer, tokens DType) error {
	if !b.cfg.dispatches(tokens) {
		return ErrDType
	}
	err := b.steps.makeRoom(ctx)
	if err == nil && a.unreported != nil {
		err, a.unreported, a.reportedEpoch = a.unreported, nil, lossVersion(a.unreported)
	}
	return err
}

// startDispatch plans the dispatch again if the active ranks have changed, or if there is no memory for its parts.
func (a *pairAdapter) startDispatch(ctx context.Context, s *stepState) error {
	for {
		p, err := a.StartPair(ctx, &s.disp.Exchange)
		switch {
		case err == nil:
			a.pairs[s] = p
			return nil
		case s.poisonIfOutOfMemory(err):
		case !errors.Is(err, ErrMoved):
			return a.failed(ctx, s, err)
		case ctx.Err() != nil:
			return ctx.Err()
		}
		if err := s.disp.route(); err != nil {
			return err
		}
	}
}

func (a *pairAdapter) awaitDispatch(ctx context.Context, s *stepState) error {
	return a.failed(ctx, s, a.pairs[s].Dispatched(ctx))
}

func (a *pairAdapter) startCombine(ctx context.Context, s *stepState) error {
	if !s.poisoned() {
		s.setMemoryErr(a.protect(s))
	}
	for {
		s.comb.plan(s.active)
		err := a.pairs[s].StartCombine(ctx, &s.comb.Exchange)
		if !s.poisonIfOutOfMemory(err) {
			return a.failed(ctx, s, err)
		}
	}
}

// protect keeps the step out of the caller's memory. The caller may write the received rows after StartCombine, and its
// Output is unchanged after any error.
func (a *pairAdapter) protect(s *stepState) error {
	size := s.form.rowBytes()
	if in := &s.in; in.results == &in.x {
		if err := in.copyResults(in.x.data[:in.rows*size]); err != nil {
			return err
		}
	}
	return s.sums.staged.alloc(a.core.mem.own, blocks.Sums, s.out.tokens*size)
}

func (a *pairAdapter) awaitCombine(ctx context.Context, s *stepState) (err error) {
	s.sums.target = nil
	s.comb.result, err = a.pairs[s].Combined(ctx)
	if err == nil {
		a.pairs[s] = nil
	}
	return a.failed(ctx, s, err)
}

// failed translates an error that the Group has returned for step s. A loss also ends the steps after s.
func (a *pairAdapter) failed(ctx context.Context, s *stepState, err error) error {
	if loss, ok := errors.AsType[*RankLost](err); ok {
		err = s.b.underPolicy(loss, err)
		if !s.abandoned {
			a.unreported, a.reportedEpoch = nil, max(a.reportedEpoch, loss.Epoch)
		}
		after := false
		for _, l := range a.core.steps.live {
			after = after || l == s
			if after && l.version == s.version && l.undecided() {
				a.pairs[l].Abandon()
				l.end(err)
			}
		}
		return err
	}
	if err == nil || endedBy(ctx, err) || s.state == stateFree {
		return err
	}
	a.pairs[s].Abandon()
	if errors.Is(err, ErrMoved) {
		return fmt.Errorf("%w (%w)", ErrStale, err)
	}
	return err
}

func (a *pairAdapter) abandon(s *stepState) { s.giveUp(errReleased, ReasonReleased) }

func (a *pairAdapter) forget(s *stepState) {
	if lossVersion(s.err) > a.reportedEpoch {
		a.unreported = s.err
	}
}

func (a *pairAdapter) interrupt(context.Context) error { return nil }

func (a *pairAdapter) close(ctx context.Context) error {
	for _, s := range slices.Clone(a.core.steps.live) {
		if !s.abandoned {
			Handle{s, s.gen}.Release()
		}
	}
	err := a.core.steps.driveAbandoned(ctx, true)
	if g := a.core.group; g != nil {
		g.Internal(portKey).Drain(ctx)
	}
	return err
}

// lossVersion returns the epoch of the loss that err reports, or 0 if it reports none.
func lossVersion(err error) uint64 {
	if loss, ok := errors.AsType[*RankLost](err); ok { // this also finds the RankLost inside an *ErrRerun
		return loss.Epoch
	}
	return 0
}
