package ep

import (
	"errors"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// A detour is a row that route.Placement.Shares sends to another replica than usual. Detours must not fail a
// step that would fit MaxRows and BlockRows without them, but no source knows the others' rows. So:
//
//  1. A source makes detours to a rank only within its own part of MaxRows.
//  2. If a rank with detours overflows all the same, the step is repeated, and detours pause.
//  3. Only the policy Rerun can repeat a step. The others make no detours if a limit can be reached.
//
// Sources need not agree on any of this, since a rank accepts rows for all experts that it holds.

// detourPause is the number of steps without detours after they have caused an overflow.
const detourPause = 100

// detours is the state of those rules, for a Buffer and the Buffers derived from it.
type detours struct {
	paused int // for so many more steps
	warned bool
}

// canOverflow reports whether a rank could get more rows than it accepts.
func (b *Buffer) canOverflow() bool {
	c := &b.cfg
	tokens := b.size * c.MaxTokens
	if c.Layout == Padded && c.blockRows(b.size) < tokens {
		return true
	}
	limited := c.MaxRows > 0 || b.limits.fixed
	return limited && (tokens == 0 || b.maxRows < tokens*c.TopK)
}

func (b *Buffer) repeatsOverflows() bool { return b.cfg.Policy == Rerun && !b.limits.fixed }

// allowDetours decides whether a new step makes detours.
func (b *Buffer) allowDetours(reused *Routing) bool {
	d := &b.detours
	switch {
	case b.cfg.Placement.Shares == nil:
		return false
	case reused != nil:
		return reused.detours
	case d.paused > 0:
		d.paused--
		return false
	case b.repeatsOverflows() || !b.canOverflow():
		return true
	}
	b.warnOfLimit("rows are not routed around slow ranks, because they could exceed MaxRows or BlockRows: " +
		"use the policy Rerun, or remove the limit")
	return false
}

// avoidsOverflow reports whether a new step is in the pause after an overflow. It must then ignore Batch.Owners
// too. A receiver takes those rows for detours, so it would have the step repeated for ever.
func (o *outbound) avoidsOverflow() bool {
	return !o.detours && o.b.cfg.Placement.Shares != nil && o.b.repeatsOverflows()
}

func (b *Buffer) warnOfLimit(text string) {
	if !b.detours.warned {
		b.detours.warned = true
		b.metrics.warn(text)
	}
}

// withoutShares returns a placement that makes no detours.
func withoutShares(p *route.Placement) *route.Placement {
	if p.Shares != nil {
		p = new(*p)
		p.Shares = nil
	}
	return p
}

// chooseTable returns the routing table of the step's batch.
func (o *outbound) chooseTable() *route.Table {
	b := o.b
	switch {
	case !o.detours:
		return &b.routes.table
	case b.cfg.MaxRows == 0 || !b.canOverflow():
		return &b.routes.detourTable
	}
	o.own.Blend(&b.routes.table, &b.routes.detourTable, o.experts, b.maxRows/b.routes.active.Len())
	return &o.own
}

// overflowReason returns the reason with which this rank fails a step that has brought it too many rows.
func (d *dispatchHalf) overflowReason() Reason {
	s, b := d.step, d.step.b
	if b.cfg.Placement.Shares == nil || !b.repeatsOverflows() || s.out.reused != nil {
		return ReasonOverflow
	}
	usual := withoutShares(b.cfg.Placement)
	for _, src := range s.active.Slots() {
		isDetour := func(e entry) bool { return usual.Owner(int(e.exp), s.active, src) != b.rank }
		sent := s.in.sources[src].entries
		if s.localErr == nil && slices.ContainsFunc(s.in.entries[sent.from:sent.to], isDetour) {
			return reasonDetours
		}
	}
	return ReasonOverflow
}

// awaitsRepeat reports whether detours have made this rank overflow. As with a loss, only Result reports that.
// Until then the step must look like one without rows.
func (e *stepErrors) awaitsRepeat() bool {
	return e.agreedErr == nil && e.localErr != nil && e.reason == reasonDetours
}

// keepPaddedShape gives empty blocks to a step that will be repeated, since the program still runs its experts.
func (p *hostRows) keepPaddedShape() {
	s := p.step
	if !s.awaitsRepeat() || s.b.cfg.Layout != Padded {
		return
	}
	overflow := s.in.arrange()
	s.in.assignRows()
	err := s.in.allocate()
	if overflow != nil || err != nil {
		s.in.empty()
	}
}

var errDetours = errors.New("ep: routing around a slow rank gave a rank too many rows; repeat the step")

// repeatWithoutDetours returns the outcome of a step that has failed with reasonDetours. It has the form of a
// loss of no rank, for which programs in all languages already repeat the step.
func (b *Buffer) repeatWithoutDetours(version uint64) error {
	b.detours.paused = detourPause
	b.warnOfLimit("repeating a step, because routing around a slow rank exceeded MaxRows or BlockRows: " +
		"raise the limit")
	loss := &RankLost{Epoch: version, Err: &pg.RankLost{Epoch: version}}
	return &ErrRerun{Epoch: version, Err: errors.Join(errDetours, loss)}
}
