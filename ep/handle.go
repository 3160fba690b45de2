package ep

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// Handle refers to one step. Its calls come in the order StartDispatch, Recv, StartCombine, Result, Release. It is a small value, and
// a copy refers to the same step. The zero Handle and a released one fail with ErrStale.
//
// The received rows are provisional until Result returns: a rank may still die, and the step then fails or is repeated.
type Handle struct {
	s   *stepState
	gen uint64
}

// Placement returns the placement that the step started with, or nil for a handle that is released.
func (h Handle) Placement() *route.Placement {
	if s := h.peek(); s != nil {
		return s.b.cfg.Placement
	}
	return nil
}

// enter begins a call on the handle, which must end with lock.leave. It returns the handle's step, or nil if that is
// stale. err is the reason why the step accepts no further calls.
func (h Handle) enter() (s *stepState, lock *progress, err error) {
	if h.s != nil {
		lock = h.s.b.progress
		lock.enter()
	}
	s = h.peek()
	switch {
	case s == nil:
		err = ErrStale
	case s.err == nil && s.used:
		err = ErrUsed
	default:
		err = s.err
	}
	return s, lock, err
}

// Recv waits until the rows of all ranks have arrived. Its errors include ErrStale, ErrUsed, *RankLost or *ErrRerun (alike on all
// survivors), and the error of ctx, after which this rank cannot use the Buffer (see pg.Group).
//
// If the step has failed on all ranks, Recv returns *ErrMismatch or *ErrPoisoned. The latter wraps this rank's own error about its input,
// if it has one. While other steps are in flight, Recv instead returns nil and no rows, and Result returns the error later. That way all
// ranks keep the same order of calls.
func (h Handle) Recv(ctx context.Context) error {
	s, lock, err := h.enter()
	defer lock.leave()
	if err != nil {
		return err
	}
	if s.state == stateStarted {
		if err := s.receive(ctx); err != nil {
			return err
		}
		s.b.metrics.startWork(s)
		s.b.metrics.resumeWork()
	}
	if s.agreedErr == nil {
		return nil
	}
	if s.state != stateDecided && s.b.steps.undecided() > 1 {
		return nil
	}
	// Every rank knows that the step has failed, so finish it now, without waiting for the caller's results.
	if err := s.combineWithoutResults(ctx); err != nil {
		return err
	}
	if err := s.b.steps.collect(ctx, s); err != nil {
		return err
	}
	return s.outcome()
}

// StartCombine sends the experts' results back, without waiting for peers. y is [Rows, Hidden], in the order of the received rows. Its
// padding is not read, and none of it is read if the step has failed. The caller may reuse y when the call returns, unless y is the
// handle's own memory (see YTensor and New).
func (h Handle) StartCombine(ctx context.Context, y []float32) error {
	return h.StartCombineTensor(ctx, pg.F32(y), nil)
}

// StartCombineBF16 is like StartCombine, for BF16 rows.
func (h Handle) StartCombineBF16(ctx context.Context, y []uint16) error {
	return h.StartCombineTensor(ctx, pg.BF16(y), nil)
}

// StartCombineTensor is like StartCombine, for any row type. weights is [T, TopK], for the tokens that this rank dispatched, or nil for the
// weights given at dispatch. In the layout PerRank it must be nil: the experts' ranks apply the weights.
func (h Handle) StartCombineTensor(ctx context.Context, y Tensor, weights []float32) error {
	_, err := h.StartCombineIfRouted(ctx, y, weights, nil)
	return err
}

// StartCombineIfRouted is like StartCombineTensor, for a caller that passes its expert ids to the combine again, as in DeepEP's interface.
// If experts is not nil and differs from the [T, TopK] ids that were dispatched, after Batch.Renumber, it starts nothing and returns false. For ids on a GPU,
// that takes one wait for the stream less than a separate comparison.
func (h Handle) StartCombineIfRouted(ctx context.Context, y Tensor, weights []float32, experts []int64) (started bool, err error) {
	s, lock, err := h.enter()
	defer lock.leave()
	if err != nil {
		return false, err
	}
	s.b.metrics.countWork(s)
	defer s.b.metrics.resumeWork()
	started, s.argumentErr = s.comb.accept(ctx, y, weights, experts)
	if !started {
		return false, s.argumentErr
	}
	err = s.combine(ctx)
	return err == nil, err
}

// Result waits for the experts' results, sums them and writes out. It returns the outcome of the step, which is the same on all ranks:
// nil, *RankLost or *ErrRerun, *ErrPoisoned or *ErrMismatch. After an error out is unchanged, with the exception that [New] describes.
//
// Three errors concern this rank alone. *ErrShape means that out has the wrong size, and the call had no effect. ErrOutOfStep means
// that this step or an earlier one has not started its combine. *ErrCorrupt means that the results could not be read.
func (h Handle) Result(ctx context.Context, out *Output) (Report, error) {
	s, lock, err := h.enter()
	defer lock.leave()
	switch {
	case err != nil:
		return Report{}, err
	case s.state < stateCombining:
		return Report{}, ErrOutOfStep
	}
	defer s.b.metrics.resumeWork()
	if out == nil {
		out = &Output{}
	}
	var y []byte
	if !s.poisoned() { // a failed step writes no output, so its Output need not be valid
		if y, err = s.comb.checkOutput(out); err != nil {
			return Report{}, err
		}
	}
	s.sums.target = y
	err = s.b.steps.collect(ctx, s)
	s.sums.target = nil
	if err != nil {
		return Report{}, err
	}
	err = s.outcome()
	if err == nil {
		if err := s.rows.sum(ctx, y); err != nil {
			return Report{}, err
		}
	}
	s.used = true
	if err != nil {
		return Report{}, err
	}
	res := &s.comb.result
	return Report{Epoch: res.Epoch, Seq: res.Seq, Active: res.Active, Tokens: s.out.tokens, Rows: s.in.count,
		Tainted: s.out.reportMissing(out), Marked: s.form.marked}, nil
}

// AwaitReaders waits until no peer reads this rank's results in place, for at most limit, and reports whether that is so. The caller
// may then write to the received rows and to the memory of YTensor again. It must come between a successful Result and Release.
func (h Handle) AwaitReaders(limit time.Duration) bool {
	s := h.peek()
	if s == nil || s.state != stateDecided {
		return false
	}
	spin := readersSpinOnSharedCore
	if g := s.b.group; g != nil && g.Internal(portKey).CanSpin() {
		spin = readersSpinOnOwnCore
	}
	return s.in.results == nil || s.in.results.awaitReaders(spin, limit)
}

// Fail makes the step fail on all ranks with *ErrPoisoned. It waits for the outcome and returns it. That is *ErrPoisoned, which wraps
// cause on this rank, or the loss of a rank, which takes precedence. If ctx is cancelled, it gives the Buffer up like any other call.
// The cause may be the step's own error, as Recv has returned it.
func (h Handle) Fail(ctx context.Context, cause error) error {
	s, lock, err := h.enter()
	defer lock.leave()
	switch {
	case err != nil:
		return err
	case s.state >= stateCombining && !s.poisoned():
		return ErrOutOfStep
	}
	if s.undecided() && cancelled(ctx) {
		if err := s.b.backend.interrupt(ctx); err != nil {
			if errors.Is(cause, err) {
				return cause
			}
			return errors.Join(cause, err)
		}
	}
	s.giveUp(cause, ReasonFailed)
	if err := s.combineWithoutResults(ctx); err != nil {
		return err
	}
	if err := s.b.steps.collect(ctx, s); err != nil {
		return err
	}
	s.used = true
	return s.outcome()
}

// Release frees the handle's memory. It must be called, and may be called again. If the step has not started its combine, it fails on
// the other ranks with *ErrPoisoned. Fail does the same, and also returns the outcome.
//
// During a panic, or after the context of the dispatch was cancelled, a Buffer from New fails the step only when the program starts
// anything new. If the process exits or closes instead, the other ranks see a loss.
//
// Release waits for no peer. If another goroutine is in an operation of the group, it waits until that operation has ended.
func (h Handle) Release() {
	s, lock, _ := h.enter()
	defer lock.leave()
	if s == nil {
		return
	}
	if s.state != stateDecided { // the caller may free its memory when this returns
		s.in.into, s.form.sums, s.form.bias = Destination{}, nil, [2][]byte{}
		s.rows.detach()
	}
	if !s.undecided() {
		s.b.steps.release(s)
		return
	}
	s.gen++
	s.abandoned = true
	s.b.backend.abandon(s)
	if s.state == stateReceived && !s.held {
		// The peers are waiting for this combine. If it cannot be sent now, the Buffer's next call tries again and reports the error.
		_ = s.combine(context.Background())
	}
}

// Err returns the reason why the step will fail, if this rank knows it already. Use it when Recv returns no rows while other steps are
// in flight, to tell an empty step from a failed one.
func (h Handle) Err() error {
	s, lock, err := h.enter()
	defer lock.leave()
	if err != nil {
		return err
	}
	return s.knownErr()
}

// ResultRow returns the number and the type of the elements in a row of this step's results.
func (h Handle) ResultRow() (hidden int, dt DType) {
	if s := h.peek(); s != nil {
		return s.form.hidden, s.form.dtype
	}
	return 0, 0
}

// Tokens returns the number of tokens that this rank dispatched.
func (h Handle) Tokens() int {
	if s := h.peek(); s != nil {
		return s.out.tokens
	}
	return 0
}

// Experts returns the [T, TopK] expert ids that this rank dispatched, after Batch.Renumber. It returns nil if the step is known to fail.
func (h Handle) Experts() []int32 {
	s, lock, _ := h.enter()
	defer lock.leave()
	if s != nil && !s.knownToFail() {
		return s.out.experts
	}
	return nil
}

// Active returns the ranks and the version that the step was dispatched with. They are final once Recv has returned.
func (h Handle) Active() (route.Ranks, uint64) {
	s, lock, _ := h.enter()
	defer lock.leave()
	if s != nil {
		return s.active, s.version
	}
	return route.Ranks{}, 0
}

// peek returns the handle's step even if it has failed or finished, and nil if the handle is stale.
func (h Handle) peek() *stepState {
	if h.s == nil || h.s.gen != h.gen || h.s.state == stateFree {
		return nil
	}
	return h.s
}
