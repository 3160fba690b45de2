package ep

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// backend carries the halves of a Buffer's steps. [privateGroups] is that of New, and [pairAdapter] that of Open.
// The Buffer's lock guards it.
type backend interface {
	Size() int
	Active() (route.Ranks, uint64)

	// begin frees the abandoned steps that it can, before b starts a step with tokens of this type.
	begin(ctx context.Context, b *Buffer, tokens DType) error
	// startDispatch publishes a dispatch that has been planned. awaitDispatch completes it.
	startDispatch(ctx context.Context, s *stepState) error
	awaitDispatch(ctx context.Context, s *stepState) error
	// startCombine plans and publishes a combine. awaitCombine completes it, and sets its result.
	startCombine(ctx context.Context, s *stepState) error
	awaitCombine(ctx context.Context, s *stepState) error

	// abandon fails a step that is released without an outcome. forget is called when that step is freed.
	abandon(s *stepState)
	forget(s *stepState)
	// interrupt gives the Buffer up because ctx was cancelled, and returns the reason. It returns nil if it does not.
	interrupt(ctx context.Context) error
	close(ctx context.Context) error
}

// limits describes what a backend cannot do.
type limits struct {
	depth        int  // the most steps in flight
	stagingBytes int  // the most bytes in the parts of one half
	fixed        bool // the program has sized the staging buffer, so it limits the rows of a step
	terse        bool // a rank's mistakes are not explained, and those in an Output are found only by Result
}

// portKey opens the internal methods of a process group.
var portKey epport.Key

// activeRanks returns the active ranks and the version of a process group.
func activeRanks(g *pg.Group) (route.Ranks, uint64) {
	ranks, version := g.Internal(portKey).Active()
	return *ranks, version
}

// resultOf converts the result of an operation of g, which has world ranks.
func resultOf(g *pg.Group, res pg.Result) Result {
	r := Result{Seq: res.Seq, Epoch: res.Epoch}
	for i, s := range g.Slots() {
		if res.Active.Has(s) {
			r.Active.Add(i)
		}
	}
	return r
}

// asLoss returns the loss that a process group's error reports, or nil.
func asLoss(err error) *RankLost {
	if l, ok := errors.AsType[*pg.RankLost](err); ok {
		return &RankLost{Lost: l.Lost, Epoch: l.Epoch, Err: err}
	}
	return nil
}

// endedBy reports whether err is only the end of a wait's context.
func endedBy(ctx context.Context, err error) bool {
	return ctx.Err() != nil && errors.Is(err, ctx.Err())
}

// needsNew returns the Buffer's private groups, or the error of a feature that a Buffer from Open lacks.
func (c *bufferCore) needsNew(feature string) (*privateGroups, error) {
	if p, ok := c.backend.(*privateGroups); ok {
		return p, nil
	}
	return nil, fmt.Errorf("ep: %s needs a Buffer from New", feature)
}
