package ep

import (
	"context"
	"errors"
	"fmt"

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
	p := &privateGroups{parent: g}
	var err error
	if p.dispatch.g, cfg.Joining, err = g.Internal(portKey).Private(ctx, "dispatch"); err != nil {
		return nil, fmt.Errorf("ep: %w", err)
	}
	port := p.dispatch.g.Internal(portKey)
	if p.combine.g, _, err = g.Internal(portKey).Private(ctx, "combine"); err != nil {
		_, _ = port.Quit(ctx)
		return nil, fmt.Errorf("ep: %w", err)
	}
	p.connect()
	var b *Buffer
	var from inherited
	if cfg.Joining {
		from, err = inherit(port.Inherited(), &cfg, g)
	}
	if err == nil {
		b, err = p.core.open(ctx, cfg, p.runPair)
	}
	if err != nil {
		if cfg.Joining {
			g.Internal(portKey).Refuse()
		}
		_ = p.close(ctx)
		return nil, err
	}
	b.inheritance = newInheritance(b, from)
	port.SetJoinerState(b.inheritance.encode)
	return b, nil
}
