package moe

import (
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep"
)

// step is one of the overlapping steps of a layer.
type step struct {
	due     bool  // it has not succeeded yet
	lane    *lane // nil if this rank has no batch in it
	handle  ep.Handle
	err     error // the outcome, which is the same on all ranks
	culprit []int // the ranks on whose rows this rank's experts have failed
}

// runLayer runs n steps, and repeats each until it succeeds. A batch that is to blame for a failure leaves its
// step, so the repetitions end. It reports false if an expert has lost all replicas; the batches then keep waiting.
func (r *rank) runLayer(layer, n int) (covered bool, err error) {
	var all [overlap]step
	steps := all[:n]
	for i := range steps {
		steps[i].due = true
	}
	for repeated := false; slices.ContainsFunc(steps, func(s step) bool { return s.due }); repeated = true {
		if err := r.attempt(layer, steps, repeated); err != nil {
			return false, err
		}
		for i := range steps {
			if !steps[i].due {
				continue
			}
			p, poisoned := errors.AsType[*ep.ErrPoisoned](steps[i].err)
			if poisoned && p.Reason == ep.ReasonUncovered {
				return false, nil
			}
			if poisoned {
				err = r.blame(layer, &steps[i], p)
			} else if _, lost := errors.AsType[*ep.ErrRerun](steps[i].err); !lost {
				err = steps[i].err
			}
			if err != nil {
				return false, err
			}
		}
	}
	return true, nil
}

// attempt runs the steps that are due, overlapping, and answers the batches of those that succeed.
func (r *rank) attempt(layer int, steps []step, repeated bool) (err error) {
	due := func(yield func(int, *step) bool) {
		for i := range steps {
			if steps[i].due && !yield(i, &steps[i]) {
				return
			}
		}
	}
	for i, s := range due {
		if !repeated {
			if l := r.lanes.await(i, r.patience); l != nil && l.layer == layer {
				s.lane = l
			}
		}
		var in ep.Batch
		if s.lane != nil {
			in = s.lane.in
		}
		if s.handle, err = r.layers[layer].StartDispatchBatch(r.ctx, in); err != nil {
			return err
		}
	}
	for _, s := range due {
		s.culprit = nil
		if s.err = s.handle.Recv(r.ctx); s.err == nil {
			s.err = r.combine(layer, s)
		}
	}
	for _, s := range due {
		if s.err == nil {
			s.err = r.finish(layer, s)
		}
		s.handle.Release()
		s.due = s.err != nil
	}
	return nil
}

func (r *rank) combine(layer int, s *step) error {
	y, err := s.handle.YTensor()
	if err == nil {
		s.culprit, err = r.experts.compute(layer, s.handle, y)
	}
	if err == nil {
		err = s.handle.StartCombineTensor(r.ctx, y, nil)
		if !isMisfit(err) {
			return err
		}
		s.culprit = []int{r.world.Rank()} // the batch has no weights
	}
	return s.handle.Fail(r.ctx, err)
}

func (r *rank) finish(layer int, s *step) error {
	if s.lane == nil {
		_, err := s.handle.Result(r.ctx, &ep.Output{})
		return err
	}
	_, err := s.handle.Result(r.ctx, s.lane.out)
	var misfit error
	if isMisfit(err) {
		misfit = err
		unused := r.experts.result
		unused.Data = make([]byte, s.handle.Tokens()*len(unused.Data))
		_, err = s.handle.Result(r.ctx, &ep.Output{YTensor: unused})
	}
	if err == nil {
		r.weights.Observe(layer, s.handle.Experts())
		s.lane.answer(misfit)
	}
	return err
}

// isMisfit reports whether a call has refused its arguments. It had no effect, and the other ranks know nothing of it.
func isMisfit(err error) bool {
	_, shape := errors.AsType[*ep.ErrShape](err)
	_, poisoned := errors.AsType[*ep.ErrPoisoned](err)
	return !poisoned && (shape || errors.Is(err, ep.ErrDType))
}

// blame fails the batches that have made a step fail.
func (r *rank) blame(layer int, s *step, p *ep.ErrPoisoned) error {
	guilty := p.Rank == r.world.Rank()
	switch p.Reason {
	case ep.ReasonTooManyTokens, ep.ReasonInvalidExpert, ep.ReasonShape, ep.ReasonDType, ep.ReasonInput:
	default:
		var err error
		if guilty, err = r.investigate(layer, s, p); err != nil {
			return err
		}
	}
	if guilty && s.lane == nil {
		return p
	} else if guilty {
		s.lane.answer(fmt.Errorf("moe: layer %d: %w", layer, p))
		s.lane = nil
	}
	return nil
}

// investigate finds out with all ranks why an expert's rank has failed a step, and reports whether this rank's batch
// is to blame. It returns an error if this rank's experts are broken.
//
// A rank must not leave just because its experts fail: the repeated step would take a bad row to the next replica,
// and end that rank too.
func (r *rank) investigate(layer int, s *step, p *ep.ErrPoisoned) (guilty bool, err error) {
	own := r.layers[layer].Experts()
	work, failure := r.experts.probe(layer, own)
	if _, err := r.maximize(work); err != nil {
		return false, err
	}
	// One expert that fails wherever it is, such as a damaged one, does not make its rank broken.
	if failure != nil && slices.Contains(work, 1) && (len(own) > 1 || work[own[0]] == 1) {
		return false, fmt.Errorf("its experts fail even on zeros, unlike those of other ranks: %w", failure)
	}
	size, tokens := r.world.Size(), int64(0)
	if s.lane != nil {
		tokens = int64(len(s.lane.in.Experts) + len(s.lane.in.Experts64))
	}
	votes := append(make([]int64, size), tokens)
	for _, rank := range s.culprit {
		votes[rank] = 1
	}
	result, err := r.maximize(votes)
	switch {
	case err != nil:
		return false, err
	case slices.Contains(votes[:size], 1):
		return votes[r.world.Rank()] == 1, nil
	case !result.Active.Has(p.Rank): // the failure has left with its rank
		return false, nil
	case votes[size] == 0:
		return false, p
	}
	return tokens == votes[size], nil // such as a lack of memory, for which the largest batch gives way
}
