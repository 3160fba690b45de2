package ep

import (
	"context"
	"errors"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

type state uint8

const (
	stateFree      state = iota
	stateStarted         // the dispatch half is published
	stateReceived        // the rows of all ranks have arrived
	stateCombining       // the combine half is published
	stateDecided         // the outcome is known
)

// stepState is the life cycle of one step. A Buffer has a fixed number of them and reuses them, so that a step allocates
// nothing. gen changes when the caller releases the step, which makes its Handles stale. The Buffer's lock guards it while one of
// its halves is in flight. The progress goroutine does not change gen, state or err.
type stepState struct {
	b         *Buffer
	gen       uint64
	state     state
	abandoned bool            // released before it had an outcome; driveAbandoned finishes it
	held      bool            // see privateGroups.abandon
	used      bool            // Result has returned
	working   bool            // see metrics.startWork
	ctx       context.Context // that of StartDispatch
	err       error           // an error from the group, which every further call on the handle returns

	origin  uint32 // identifies the step in which the routing was first used; equal on all ranks after Recv
	version uint64
	active  route.Ranks  // the ranks that took part in the dispatch
	hosts   *relay.Hosts // their hosts; nil if they have only one

	form resultForm
	out  outbound
	in   inbound
	sums sums
	disp dispatchHalf
	comb combineHalf

	rows   rowPath // one of the next two
	onHost hostRows
	onGPU  gpuRows
	where  locations

	stepErrors
}

// bind attaches a free stepState to b. SetPlacement also calls it, to attach a step in flight to a copy of the Buffer that keeps the old
// placement.
func (s *stepState) bind(b *Buffer) {
	s.b, s.out.b, s.in.b, s.sums.b, s.where.b = b, b, b, b, b
	s.rows = &s.onHost
	if b.cfg.GPU {
		s.rows = &s.onGPU
	}
	s.in.path = s.rows
	if len(s.in.sources) == b.size {
		return
	}
	s.in.form, s.sums.form, s.sums.out = &s.form, &s.form, &s.out
	s.in.sources, s.sums.byRank = make([]source, b.size), make([][]byte, b.size)
	s.rank, s.explains = b.rank, !b.limits.terse
	s.onHost = hostRows{step: s, add: s.onHost.addHostSums}
	s.onGPU.bind(s)
	s.disp.bind(s)
	s.comb.bind(s)
}

// reset frees the step's memory, and makes its handles stale.
func (s *stepState) reset() {
	s.gen++
	s.b.metrics.endWork(s)
	s.state, s.abandoned, s.held, s.used = stateFree, false, false, false
	s.ctx, s.err, s.out.reused, s.where = nil, nil, nil, locations{b: s.b}
	s.stepErrors = stepErrors{rank: s.rank, explains: s.explains}
	s.disp.endAttempt()
	s.comb.reset()
	s.form, s.out.skip = resultForm{}, s.out.skip[:0]
	s.out.mem.put()
	s.in.release()
	s.sums.staged.put()
	s.sums.fetched.put()
	s.sums.byHost.put()
	s.rows.release()
}

func (s *stepState) undecided() bool {
	return s.err == nil && s.state > stateFree && s.state < stateDecided
}

// end fails the step with an error of the group. Every further call returns that error.
func (s *stepState) end(err error) {
	s.err = err
	s.in.empty()
}

// fail ends the step with err, and returns that. If only the wait has ended, the step stays valid.
func (s *stepState) fail(ctx context.Context, err error) error {
	if !endedBy(ctx, err) {
		s.end(err)
	}
	return err
}

// outcome returns the error of a decided step, or nil.
func (s *stepState) outcome() error {
	if err := s.comb.loss(); err != nil {
		return err
	}
	if s.agreedErr == nil {
		return s.localErr // nil, or an error in reading the combine parts, which only this rank has seen
	}
	if p, ok := s.agreedErr.(*ErrPoisoned); ok && p.Reason == reasonDetours {
		return s.b.repeatWithoutDetours(s.version)
	} else if ok && p.Err == nil {
		p.Err = s.localErr
	}
	return s.agreedErr
}

// receive takes the step from stateStarted to stateReceived.
func (s *stepState) receive(ctx context.Context) error {
	faultpoint.Hit(faultpoint.EPDispatchWait)
	if err := s.b.backend.awaitDispatch(ctx, s); err != nil {
		return s.fail(ctx, err)
	}
	s.state = stateReceived
	defer s.disp.endAttempt()
	if err := s.rows.gather(ctx); err != nil {
		return s.fail(ctx, err)
	}
	return nil
}

// combineWithoutResults advances a failed or abandoned step to stateCombining, because its peers wait for its combine half.
func (s *stepState) combineWithoutResults(ctx context.Context) error {
	if !s.undecided() {
		return nil
	}
	if s.state == stateStarted {
		if err := s.receive(ctx); err != nil {
			return err
		}
	}
	if s.state == stateReceived {
		return s.combine(ctx)
	}
	return nil
}

// combine takes the step from stateReceived to stateCombining.
func (s *stepState) combine(ctx context.Context) error {
	s.beginCombine()
	if err := s.b.backend.startCombine(ctx, s); err != nil {
		return s.fail(ctx, err)
	}
	s.state = stateCombining
	return nil
}

// combineIfFailed makes the poisoned combine ready for its queue, if the dispatch is complete and the program can have
// no results for it. The peers may be waiting for that combine already, in Recv.
func (s *stepState) combineIfFailed() {
	failed := s.agreedErr != nil || s.abandoned && !s.held
	if failed && s.disp.done {
		s.beginCombine()
		s.comb.ready = true
	}
}

// beginCombine makes the errors of the dispatch final. For a failed step it may run before the caller's combine.
func (s *stepState) beginCombine() {
	if !s.comb.begun {
		s.comb.begun, s.failedInDispatch, s.errFromTake = true, s.agreedErr != nil, false
	}
}

// collect takes the step from stateCombining to stateDecided.
func (s *stepState) collect(ctx context.Context) error {
	if s.state != stateCombining || s.err != nil {
		return nil
	}
	faultpoint.Hit(faultpoint.EPCombineWait)
	if err := s.b.backend.awaitCombine(ctx, s); err != nil {
		return s.fail(ctx, err)
	}
	s.state = stateDecided
	return nil
}

// giveUp fails the step for the caller, who will pass no results. Unlike an error that was found in an attempt,
// that must outlast a loss.
func (s *stepState) giveUp(err error, reason Reason) {
	if s.agreedErr != nil && errors.Is(err, s.agreedErr) { // outcome would make that error its own cause
		return
	}
	if s.state == stateStarted && s.errFromTake {
		s.localErr, s.errFromTake = nil, false
	}
	s.unroutable = false
	s.setLocalErr(err, reason, 0, 0)
}

var errReleased = errors.New("ep: handle released before its result")

// knownToFail is like poisoned. It ignores what was found in the parts before Recv, which a loss may undo.
func (s *stepState) knownToFail() bool {
	if s.state == stateStarted {
		return s.localErr != nil && !s.errFromTake
	}
	return s.poisoned()
}

// knownErr implements Handle.Err.
func (s *stepState) knownErr() error {
	if !s.knownToFail() {
		return nil
	}
	if s.awaitsRepeat() {
		return nil
	}
	if s.agreedErr == nil || s.state == stateStarted {
		return &ErrPoisoned{Rank: s.b.rank, Reason: s.reason, A: s.detailA, B: s.detailB, Err: s.localErr}
	}
	return s.outcome()
}
