//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep"
)

// depth is how many steps may be in flight. A further dispatch ends the oldest.
const depth = 4

// readersWait limits the wait for the readers of a combine. It is short, so that a rank which has stopped does not make this one late.
const readersWait = 50 * time.Millisecond

var (
	errSkipped = errors.New("it skipped this combine and went on to a later step: " +
		"all ranks must combine their handles in the same order")
	errStale     = errors.New("handle is stale: its step is over, and a later dispatch is waiting for its combine")
	errSpent     = errors.New("handle belongs to a step that has failed: dispatch again")
	errDestroyed = refuse(C.SERRY_ERR_CLOSED, "the buffer was destroyed")
)

// order keeps the steps of steps.h in order. Package ep wants one combine for each dispatch, but DeepEP's callers may
// make any number. All ranks that make the same calls skip and repeat the same halves.
type order struct {
	root    *layer         // the layer on which bad input is sent
	open    []*orderedStep // those that are not over, oldest first
	started uint64
}

// orderedStep is the object behind serry_step.id. A repeated combine gives it a new step.
type orderedStep struct {
	*step
	shared *C.serry_step
	sent   *sentBatch
	serial uint64
	err    error // lasting

	combined       bool
	orphaned       bool // another step has failed because of this rank, and the others may have gone further meanwhile
	dispatchFailed bool // and the program has not tried to combine the step since
}

// givenUp is the error of a step that this rank's program has failed.
type givenUp struct {
	rank       int
	reason     ep.Reason
	why        error
	everywhere bool
}

func (e *givenUp) Error() string {
	return fmt.Sprintf("group rank %d failed the step: %v", e.rank, e.why)
}

// failsStep reports whether an error is one of a single step, after which the next one works.
func failsStep(err error) bool {
	return err != nil && (codeOf(err) == C.SERRY_ERR_STEP || codeOf(err) == C.SERRY_ERR_MISMATCH)
}

func isLoss(err error) bool { return err != nil && codeOf(err) == C.SERRY_ERR_RANK_LOST }

// begin starts the dispatch of s. It waits for no peer, unless it must end the oldest step to make room.
func (l *layer) begin(s *orderedStep, in ep.Batch) error {
	for len(l.open) > 0 && (l.started-l.open[0].serial >= depth || l.open[0].err != nil) {
		if _, err := l.open[0].retire(errSkipped); err != nil {
			return err
		}
	}
	started, err := l.start(in, s.sent.layer)
	if err != nil {
		return err
	}
	s.step, s.serial, s.combined, s.orphaned = started, l.started, false, false
	s.shared.phase = C.SERRY_STEP_SENT
	l.open, l.started = append(l.open, s), l.started+1
	return nil
}

// refuseDispatch takes the place of a dispatch: the step fails on all ranks.
func (o *order) refuseDispatch(why error) error {
	s := &orderedStep{shared: new(C.serry_step), sent: new(sentBatch)}
	err := o.root.begin(s, ep.Batch{Invalid: why})
	if err == nil {
		err = s.complete()
	}
	if err == nil || isLoss(err) {
		return &givenUp{rank: o.root.g.Rank(), reason: ep.ReasonInput, why: why}
	}
	return err
}

// refuseAny takes the place of a combine whose step is not known. The oldest fails, whether the others combine or skip it.
// They would skip a failed orphan without an error, and wait in a later combine. So the step after an orphan fails too.
func (o *order) refuseAny(why error) error {
	s := o.uncombined()
	if s == nil {
		return o.refuseDispatch(why)
	}
	err := s.fail(why)
	for s.orphaned && o.uncombined() != nil {
		s = o.uncombined()
		_ = s.fail(why)
	}
	o.orphanAll()
	return err
}

// uncombined returns the oldest step without a combine, or nil.
func (o *order) uncombined() *orderedStep {
	if i := slices.IndexFunc(o.open, func(s *orderedStep) bool { return !s.combined }); i >= 0 {
		return o.open[i]
	}
	return nil
}

// skipUntil ends the steps without a combine that come before one, so that it can be combined. It fails if another rank
// has combined one of them: that rank's call fails too, and it may never combine the later one.
func (o *order) skipUntil(last *orderedStep, why error) error {
	for s := o.uncombined(); s != nil && s != last; s = o.uncombined() {
		disputed, err := s.retire(why)
		if disputed {
			o.orphanAll()
			return s.err
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (o *order) orphanAll() {
	for _, s := range o.open {
		s.orphaned = true
	}
}

// complete waits for the half that has been started. It may be called again.
func (s *orderedStep) complete() error {
	switch {
	case s.err != nil:
		return s.err
	case s.shared.phase == C.SERRY_STEP_SENT:
		return s.arrive()
	case s.shared.phase == C.SERRY_STEP_COMBINING:
		if err := s.result(&s.shared.output, &s.shared.result); err != nil {
			return s.failed(err)
		}
		if s.shared.await_readers != 0 {
			finished := s.h.AwaitReaders(readersWait)
			s.shared.has_readers = flag(!finished)
		}
		s.shared.has_result = 1
		s.end()
	}
	return nil
}

func (s *orderedStep) arrive() error {
	active, _, err := s.receive()
	if err == nil && s.h.Rows() == 0 {
		err = s.h.Err()
	}
	if rank, blames := blamed(err); blames && rank == s.g.Rank() {
		s.orphanAll()
	}
	if err != nil {
		s.dispatchFailed = true
		return s.failed(err)
	}
	s.shared.phase = C.SERRY_STEP_RECEIVED
	return s.describe(active)
}

// blamed returns the rank that an error of a step is about.
func blamed(err error) (rank int, ok bool) {
	if p, ok := errors.AsType[*ep.ErrPoisoned](err); ok {
		return p.Rank, true
	}
	if m, ok := errors.AsType[*ep.ErrMismatch](err); ok {
		return m.Rank, true
	}
	return 0, false
}

// beforeCombine waits for the half that has been started. If the step has had its combine, it ends all that wait for one,
// since a rank that combines one of those instead would wait for this rank, and this rank for it.
//
// A further combine of a failed step still takes one step of the order, because the other ranks may have passed something else.
// The first combine after a failed dispatch takes none: it belongs to the step that has failed.
func (s *orderedStep) beforeCombine() error {
	if s.err != nil && s.uncombined() != nil {
		s.dispatchFailed = false
		return s.refuseAny(errStale)
	}
	err := s.complete()
	isFirst := s.dispatchFailed
	s.dispatchFailed = false
	if failsStep(err) && !isFirst {
		refusal := s.refuseAny(errSpent)
		if !failsStep(refusal) {
			return refusal
		}
	}
	if err != nil || !s.combined {
		return err
	}
	return s.skipUntil(nil, errStale)
}

// reopen makes a step ready for a combine. One that is over is dispatched again, without rows, on the given layer.
func (s *orderedStep) reopen(id C.serry_ep) error {
	if err := s.beforeCombine(); err != nil || s.shared.phase == C.SERRY_STEP_RECEIVED {
		return err
	}
	l, ok := get[*layer](uint64(id))
	if !ok {
		return errDestroyed
	}
	if err := l.begin(s, ep.Batch{Routing: s.sent.routing}); err != nil {
		return err
	}
	err := s.complete()
	s.dispatchFailed = false // this call is its combine
	return err
}

// refuseCombine takes the place of a combine of this step, which may have had one before.
func (s *orderedStep) refuseCombine(why error) error {
	if err := s.beforeCombine(); err != nil {
		return err
	}
	if s.shared.phase != C.SERRY_STEP_RECEIVED {
		return s.refuseDispatch(why)
	}
	if err := s.skipUntil(s, errSkipped); err != nil {
		return err
	}
	return s.fail(why)
}

// retire ends a step, and keeps its error for the program. It is disputed if not all ranks skip its combine.
// A loss is no error here, because the next call shows it.
func (s *orderedStep) retire(why error) (disputed bool, err error) {
	wasInterrupted := s.err != nil // the step repeats that error, but the program has carried on
	err = s.complete()
	if err != nil && !failsStep(err) && !isLoss(err) {
		return false, err
	}
	everywhere, outcome := s.abandon(why)
	if errors.Is(outcome, errInterrupted) && !wasInterrupted {
		return false, outcome
	}
	disputed = failsStep(outcome) && !everywhere && !s.orphaned
	if disputed {
		s.err = outcome
	}
	return disputed, nil
}

// fail ends the step for the program, whatever the other ranks do with it.
func (s *orderedStep) fail(why error) error {
	everywhere, _ := s.abandon(why)
	s.err = &givenUp{s.g.Rank(), ep.ReasonFailed, why, everywhere}
	return s.err
}

// failed ends the step after an error of one of its calls, and returns that.
func (s *orderedStep) failed(err error) error {
	if errors.Is(err, errInterrupted) {
		s.interrupt()
	} else if err != nil {
		s.err = err
		_, _ = s.abandon(err)
	}
	return err
}

// interrupt tells no other rank yet. They see a loss if this one ends, and a failed step if it dispatches again.
func (s *orderedStep) interrupt() {
	s.err = &givenUp{rank: s.g.Rank(), reason: ep.ReasonFailed, why: errors.New("it was interrupted")}
	if s.combined {
		s.end()
	}
}

// abandon ends the step, without a combine unless it has one. It reports whether all ranks have given the same reason.
func (s *orderedStep) abandon(why error) (everywhere bool, outcome error) {
	if s.shared.phase != C.SERRY_STEP_OVER && !s.combined {
		outcome = s.h.Fail(s.context(), why)
	}
	s.end()
	p, poisoned := errors.AsType[*ep.ErrPoisoned](outcome)
	return poisoned && p.OnAllRanks(), outcome
}

func (s *orderedStep) end() {
	if i := slices.Index(s.open, s); i >= 0 {
		s.open, s.shared.phase = slices.Delete(s.open, i, i+1), C.SERRY_STEP_OVER
		s.release()
	}
}
