package ep

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/internal/base/lockstep"
	"github.com/serry-project/serry/internal/base/slots"
)

// SetLayer gives a layer number, from 0 to 65,534, to the steps that this Buffer starts from now on. -1 is none,
// which is the default, also in a derived Buffer. Any other number fails those steps on all ranks.
//
// Ranks with different numbers exchange no rows, so all ranks must give the number, also those without tokens.
// If most ranks agree, the others are evicted. If there is no majority, or if an expert would lose its last
// holder, the step fails on all ranks with *ErrMismatch.
//
// Without numbers, a Buffer from New compares how many steps each rank has started since its last Boundary.
// That finds fewer mistakes: see docs/reference/failures.md.
func (b *Buffer) SetLayer(layer int) { b.layer = layer + 1 }

// checkLayer returns an error if the ranks cannot compare the number that SetLayer was given.
func (b *Buffer) checkLayer() error {
	switch {
	case b.layer < 0 || b.layer > lockstep.MaxLayer+1:
		return fmt.Errorf("ep: the layer number is %d, but must be from 0 to %d", b.layer-1, lockstep.MaxLayer)
	case b.layer != 0 && b.group == nil:
		return errors.New("ep: layer numbers do not work with the caller's own Group: use New")
	}
	return nil
}

// positions follows a rank's place in its program, for all Buffers that share an order of steps.
type positions struct {
	iteration uint64 // that of the last step
	next      uint32 // the position of the next step, unless a Boundary comes first
	trust     lockstep.Trust
}

// stepPlace is one step's place in the program, and the result of comparing it with those of the other ranks.
type stepPlace struct {
	step   *stepState
	review func([]lockstep.Claim) (bool, error) // compare, bound once so that a step allocates nothing

	claim    lockstep.Claim
	boundary uint64 // the number of the last Boundary before the step
	begins   bool   // it is the first step after that

	// These describe the latest attempt of the dispatch.
	summary  lockstep.Summary
	mismatch *ErrMismatch // not nil: the places differ
}

// begin makes the claim of a new step. A rank whose batch is not valid may not know its place.
func (p *stepPlace) begin(valid bool) {
	b := p.step.b
	at := &b.positions
	if b.group == nil {
		return
	}
	iteration, boundary, admitted := b.group.Internal(portKey).Place()
	p.boundary, p.begins = boundary, iteration != at.iteration
	if p.begins {
		at.iteration, at.next = iteration, 0
	}
	p.claim = lockstep.Claim{
		Valid: valid, Trusts: at.trust.Holds(), Layer: uint16(b.layer), Position: at.next,
		Boundary: uint16(boundary), Admitted: uint32(admitted),
		Config: b.cfgDigest, Placement: uint32(b.plDigest ^ b.plDigest>>32),
	}
	if valid {
		b.holders.record(b.layer, b.cfg.Placement)
	}
}

// compare reviews the claims of all ranks (see collectives.Blocks.Claim).
func (p *stepPlace) compare(claims []lockstep.Claim) (disputed bool, err error) {
	p.summary, p.mismatch = lockstep.Compare(claims), nil
	if !p.summary.Disputed {
		return false, nil
	}
	ranks, own := p.step.active.Slots(), -1
	for i, rank := range ranks {
		if rank == p.step.b.rank {
			own = claims[i].Rank
		}
	}
	if odd := p.summary.Odd; odd != 0 {
		p.mismatch = placeMismatch(ranks[odd], &claims[odd], &claims[0])
	}
	v := lockstep.Vote(claims, p.summary.Trusted)
	if v.Wrong.Empty() || !v.Right.Has(own) { // only the majority knows its layer's placement
		return true, nil
	}
	if !v.Probation && p.step.b.group.Internal(portKey).Needed(v.Wrong) {
		return true, nil
	}
	eviction := &lockstep.Eviction{Why: map[int]string{}, Probation: v.Probation}
	for _, c := range claims {
		if v.Wrong.Has(c.Rank) {
			eviction.Why[c.Rank] = describeDifference(&c, &v, p.summary.Trusted)
		}
	}
	return true, eviction
}

// completed learns from a dispatch of a Buffer from New. With one from Open, a loss may leave the ranks with
// different counts of started steps, so its positions never count.
func (p *stepPlace) completed() {
	at, s := &p.step.b.positions, &p.summary
	at.trust = at.trust.After(s, p.begins)
	together := s.Trusted && s.Aligned && s.Odd == 0
	if behind := s.Boundary - p.claim.Boundary; together && behind != 0 {
		p.step.b.group.Internal(portKey).AlignBoundaries(p.boundary, p.boundary+uint64(behind))
	}
}

// placeMismatch returns the error for a rank whose claim has another place than the lowest rank's.
func placeMismatch(rank int, theirs, want *lockstep.Claim) *ErrMismatch {
	if theirs.Layer != want.Layer {
		return &ErrMismatch{rank, "Layer", uint64(theirs.Layer) - 1, uint64(want.Layer) - 1}
	}
	return &ErrMismatch{rank, "position", uint64(theirs.Position), uint64(want.Position)}
}

// describeDifference says how a claim differs from the majority's.
func describeDifference(c *lockstep.Claim, v *lockstep.Verdict, trusted bool) string {
	others := slots.Ranks(v.Right.Slots())
	switch {
	case c.Place(trusted) != v.Model.Place(trusted):
		return fmt.Sprintf("it dispatched in %s, but %s dispatched in %s", c.Where(), others, v.Model.Where())
	case c.Config == v.Model.Config:
		return "it dispatched with another Placement than " + others
	}
	field, own, theirs := digestDifference(c.Config, v.Model.Config)
	if field == hashedFields {
		return "it dispatched with other Experts, TopK, Hidden, DType, Align, MaxRows, Encoding or Extra than " + others
	}
	return fmt.Sprintf("it dispatched with %s %v, but %s dispatched with %v",
		field, fieldValue(field, own), others, fieldValue(field, theirs))
}
