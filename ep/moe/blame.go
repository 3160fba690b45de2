package moe

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/pg"
)

// causeBytes limits the text that an expert's rank sends to the source of a bad row.
const causeBytes = 200

// blame fails the batches that have made a step fail.
func (r *rank) blame(layer int, s *step, p *ep.ErrPoisoned) (err error) {
	var own error // why this rank's batch is to blame
	switch p.Reason {
	case ep.ReasonTooManyTokens, ep.ReasonInvalidExpert, ep.ReasonShape, ep.ReasonDType, ep.ReasonInput:
		if p.Rank == r.world.Rank() {
			own = p
		}
	default:
		if err := r.leaveIfBroken(layer); err != nil {
			return err
		}
		if own, err = r.investigate(s, p); err != nil {
			return err
		}
	}
	if own == nil || s.lane == nil {
		return own
	}
	s.lane.answer(fmt.Errorf("moe: layer %d: %w", layer, own))
	s.lane = nil
	return nil
}

// leaveIfBroken tests the experts of all ranks on zeros, and returns an error if only this rank's fail.
//
// A rank must not leave just because its experts fail: the repeated step would take a bad row to the next replica,
// and end that rank too.
func (r *rank) leaveIfBroken(layer int) error {
	own := r.layers[layer].Experts()
	work, failure := r.experts.probe(layer, own)
	if _, err := r.reduce(work, pg.Max); err != nil || failure == nil {
		return err
	}
	// One expert that fails wherever it is, such as a damaged one, does not make its rank broken.
	if slices.Contains(work, 1) && (len(own) > 1 || work[own[0]] == 1) {
		return fmt.Errorf("its experts fail even on zeros, unlike those of other ranks: %w", failure)
	}
	return nil
}

// investigate finds out with all ranks why an expert's rank has failed a step. It returns why this rank's
// batch is to blame, or nil.
func (r *rank) investigate(s *step, p *ep.ErrPoisoned) (own, err error) {
	size, entries := r.world.Size(), int64(0)
	if s.lane != nil {
		entries = int64(len(s.lane.in.Experts) + len(s.lane.in.Experts64))
	}
	votes := append(make([]int64, size), entries) // for each source, 1 + a rank whose experts its rows break
	for source, cause := range s.culprits {
		votes[source] = int64(1 + r.world.Rank())
		r.log.Warn("an expert has failed on the rows of one batch", "source", source, "error", cause)
	}
	result, err := r.reduce(votes, pg.Max)
	switch largest := votes[size]; {
	case err != nil:
		return nil, err
	case slices.Max(votes[:size]) > 0:
		return r.exchangeCauses(s, votes[:size])
	case !result.Active.Has(p.Rank): // the failure has left with its rank
	case entries == largest: // such as a lack of memory, for which the largest batch gives way
		return p, nil
	}
	return nil, nil
}

// exchangeCauses gives each source the error of its own rows, so that no client sees that of another.
func (r *rank) exchangeCauses(s *step, accusers []int64) (own, err error) {
	var texts []int64 // a byte in each element
	at := -1
	for source, accuser := range accusers {
		if accuser == 0 {
			continue
		}
		if source == r.world.Rank() {
			at = len(texts)
		}
		text := make([]byte, causeBytes)
		if int(accuser-1) == r.world.Rank() {
			line, _, _ := strings.Cut(s.culprits[source].Error(), "\n")
			copy(text, line)
		}
		for _, b := range text {
			texts = append(texts, int64(b))
		}
	}
	if _, err := r.reduce(texts, pg.Max); err != nil || at < 0 {
		return nil, err
	}
	text := fmt.Appendf(nil, "an expert has failed on rank %d: ", accusers[r.world.Rank()]-1)
	for _, b := range texts[at:][:causeBytes] {
		text = append(text, byte(b))
	}
	return errors.New(strings.ToValidUTF8(strings.TrimRight(string(text), "\x00"), "")), nil
}
