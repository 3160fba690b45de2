package moe

import (
	"errors"
	"slices"

	"github.com/serry-project/serry/ep"
)

// noSlot is the slot of a step whose batch, if any, has been chosen already.
const noSlot = -1

// step is one of the overlapping steps of a layer.
type step struct {
	due      bool  // it has not succeeded yet
	slot     int   // the lane from which it takes its batch
	lane     *lane // nil if this rank has no batch in it
	handle   ep.Handle
	err      error         // the outcome, which is the same on all ranks
	bySource bool          // it has failed once, so the experts get each source's rows separately
	culprits map[int]error // the error of this rank's experts, by the rank whose rows cause it
}

// runLayer runs some steps, and repeats each until it succeeds. It reports false if an expert has lost all
// replicas, or a batch has become suspect; the batches then keep waiting.
//
// An expert that fails may have changed its rows, so it is called again only after a new dispatch. From the
// second failure of a step on, a batch that is to blame leaves the step, so the repetitions end.
func (r *rank) runLayer(layer int, steps []step) (goesOn bool, err error) {
	for i := range steps {
		steps[i].due = true
	}
	for slices.ContainsFunc(steps, func(s step) bool { return s.due }) {
		if err := r.attempt(layer, steps); err != nil {
			return false, err
		}
		lost, uncovered := false, false
		for i := 0; i < len(steps) && err == nil; i++ {
			s := &steps[i]
			if !s.due {
				continue
			}
			p, poisoned := errors.AsType[*ep.ErrPoisoned](s.err)
			_, rerun := errors.AsType[*ep.ErrRerun](s.err)
			switch {
			case poisoned && p.Reason == ep.ReasonUncovered:
				uncovered = true
			case poisoned && p.Reason == ep.ReasonFailed && !s.bySource:
				s.bySource = true
			case poisoned:
				err = r.blame(layer, s, p)
			case rerun:
				lost = true
			default:
				err = s.err
			}
		}
		suspects := false
		if err == nil && (lost || uncovered) {
			suspects, err = r.countLoss(layer, steps)
		}
		if err != nil || uncovered || suspects {
			return false, err
		}
	}
	return true, nil
}

// attempt runs the steps that are due, overlapping, and answers the batches of those that succeed.
func (r *rank) attempt(layer int, steps []step) (err error) {
	due := func(yield func(int, *step) bool) {
		for i := range steps {
			if steps[i].due && !yield(i, &steps[i]) {
				return
			}
		}
	}
	for _, s := range due {
		if s.slot != noSlot {
			if l := r.lanes.await(s.slot, r.patience); l != nil && l.layer == layer {
				s.lane = l
			}
			s.slot = noSlot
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
		s.culprits = nil
		s.err = s.handle.Recv(r.ctx)
		if s.err == nil {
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
	if err != nil {
		return s.handle.Fail(r.ctx, err)
	}
	if s.bySource {
		s.culprits = r.experts.computeBySource(layer, s.handle, y)
	} else {
		err = r.experts.compute(layer, s.handle, y)
	}
	if err != nil {
		r.log.Warn("an expert has failed; repeating the step with each source's rows separately", "error", err)
	}
	if err != nil || s.culprits != nil {
		return s.handle.Fail(r.ctx, errors.New("an expert has failed"))
	}
	return s.handle.StartCombineTensor(r.ctx, y, nil)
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
