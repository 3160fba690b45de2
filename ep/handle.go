package ep

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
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

type state uint8

const (
	stateFree      state = iota
	stateStarted         // the dispatch half is published
	stateReceived        // the rows of all ranks have arrived
	stateCombining       // the combine half is published
	stateDecided         // the outcome is known
)

// stepState holds everything about one step in flight. A Buffer has a fixed number of them and reuses them, so that a step allocates
// nothing. gen changes when the caller releases the step, which makes its Handles stale. The Buffer's lock guards it while one of
// its halves is in flight. The progress goroutine does not change gen, state or err.
type stepState struct {
	b         *Buffer
	gen       uint64
	state     state
	abandoned bool            // released before it had an outcome; driveAbandoned finishes it
	held      bool            // see holdIfEnding
	used      bool            // Result has returned
	working   bool            // see startWork
	ctx       context.Context // that of StartDispatch
	pair      Pair
	err       error // an error from the group, which every further call on the handle returns
	result    Result

	origin  uint32 // identifies the step in which the routing was first used; equal on all ranks after Recv
	version uint64
	active  route.Ranks  // the ranks that took part in the dispatch
	hosts   *relay.Hosts // their hosts; nil if they have only one

	form resultForm
	out  outbound
	in   inbound
	sums sums
	gpu  gpuStep

	disp dispatchHalf
	comb combineHalf
	raw  [headerBytes]byte // a private copy of the header that is being parsed

	stepErrors
}

// bind attaches a free stepState to b. SetPlacement also calls it, to attach a step in flight to a copy of the Buffer that keeps the old
// placement.
func (s *stepState) bind(b *Buffer) {
	s.b, s.out.b, s.in.b, s.sums.b = b, b, b, b
	if len(s.in.sources) == b.size {
		return
	}
	s.in.gpu, s.sums.gpu = &s.gpu, &s.gpu
	s.in.form, s.sums.form, s.gpu.from = &s.form, &s.form, make([][]byte, b.size)
	s.in.sources, s.sums.out, s.sums.byRank = make([]source, b.size), &s.out, make([][]byte, b.size)
	s.rank, s.explains = b.rank, b.private != nil
	s.disp.bind(s)
	s.comb.bind(s)
}

// reset frees the step's memory, and makes its handles stale.
func (s *stepState) reset() {
	s.gen++
	s.endWork()
	s.state, s.abandoned, s.held, s.used = stateFree, false, false, false
	s.ctx, s.pair, s.err, s.out.reused = nil, nil, nil, nil
	s.stepErrors = stepErrors{rank: s.rank, explains: s.explains}
	s.disp.endAttempt()
	s.comb.reset()
	s.form, s.out.skip = resultForm{}, s.out.skip[:0]
	s.out.mem.put()
	s.in.release()
	s.sums.staged.put()
	s.sums.fetched.put()
	s.sums.byHost.put()
	s.gpu.reset()
}

func (s *stepState) undecided() bool {
	return s.err == nil && s.state > stateFree && s.state < stateDecided
}

// end fails the step with an error of the group. Every further call returns that error.
func (s *stepState) end(err error) {
	s.err = err
	if s.pair != nil {
		s.pair.Abandon()
	}
	s.in.empty()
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
		return s.repeatWithoutDetours()
	} else if ok && p.Err == nil {
		p.Err = s.localErr
	}
	return s.agreedErr
}

// Placement returns the placement that the step started with, or nil for a handle that is released.
func (h Handle) Placement() *route.Placement {
	if s := h.peek(); s != nil {
		return s.b.cfg.Placement
	}
	return nil
}

// enter takes the lock of the handle's Buffer, and returns it.
func (h Handle) enter() *progress {
	if h.s == nil {
		return nil
	}
	h.s.b.progress.enter()
	return h.s.b.progress
}

// usable returns the handle's step, or the reason why it accepts no further calls.
func (h Handle) usable() (*stepState, error) {
	if h.s == nil || h.s.gen != h.gen || h.s.state == stateFree {
		return nil, ErrStale
	}
	if h.s.err != nil {
		return nil, h.s.err
	}
	if h.s.used {
		return nil, ErrUsed
	}
	return h.s, nil
}

// Recv waits until the rows of all ranks have arrived. Its errors include ErrStale, ErrUsed, *RankLost or *ErrRerun (alike on all
// survivors), and the error of ctx, after which this rank cannot use the Buffer (see pg.Group).
//
// If the step has failed on all ranks, Recv returns *ErrMismatch or *ErrPoisoned. The latter wraps this rank's own error about its input,
// if it has one. While other steps are in flight, Recv instead returns nil and no rows, and Result returns the error later. That way all
// ranks keep the same order of calls.
func (h Handle) Recv(ctx context.Context) error {
	lock := h.enter()
	defer lock.leave()
	s, err := h.usable()
	if err != nil {
		return err
	}
	if s.state == stateStarted {
		if err := s.receive(ctx); err != nil {
			return err
		}
		s.startWork()
		s.b.resumeWork()
	}
	if s.agreedErr == nil {
		return nil
	}
	if s.state != stateDecided && s.b.undecided() > 1 {
		return nil
	}
	// Every rank knows that the step has failed, so finish it now, without waiting for the caller's results.
	if err := s.combineWithoutResults(ctx); err != nil {
		return err
	}
	if err := s.b.collect(ctx, s); err != nil {
		return err
	}
	return s.outcome()
}

// receive takes the step from stateStarted to stateReceived.
func (s *stepState) receive(ctx context.Context) error {
	faultpoint.Hit(faultpoint.EPDispatchWait)
	if err := s.pair.Dispatched(ctx); err != nil {
		return s.b.onGroupError(ctx, s, err)
	}
	s.state = stateReceived
	defer s.disp.endAttempt()
	if s.gpu.exec != nil && !s.poisoned() {
		s.useStream(ctx)
		if err := s.unpackTokens(); err != nil {
			return s.b.onGroupError(ctx, s, err)
		}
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
		return s.combine(ctx, nil)
	}
	return nil
}

// combine takes the step from stateReceived to stateCombining.
func (s *stepState) combine(ctx context.Context, y []byte) error {
	if !s.poisoned() && !s.b.cfg.GPU { // on a GPU, packOnStream has done this already
		err := s.in.keep(y)
		if err == nil {
			err = s.sums.reserve(s.active)
		}
		if err != nil {
			s.setLocalErr(err, ReasonMemory, 0, 0)
		}
	}
	s.beginCombine()
	for {
		if s.b.private == nil { // an exchangeQueue plans each attempt itself
			s.comb.plan(s.active)
		}
		err := s.pair.StartCombine(ctx, &s.comb.Exchange)
		if err == nil {
			break
		}
		if !s.poisonIfOutOfMemory(err) {
			return s.b.onGroupError(ctx, s, err)
		}
	}
	s.state = stateCombining
	return nil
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
	res, err := s.pair.Combined(ctx)
	if err != nil {
		return s.b.onGroupError(ctx, s, err)
	}
	s.result, s.state, s.pair = res, stateDecided, nil
	return nil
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
	lock := h.enter()
	defer lock.leave()
	s, err := h.usable()
	if err != nil {
		return false, err
	}
	s.countWork()
	defer s.b.resumeWork()
	started, s.argumentErr = s.acceptResults(ctx, y, weights, experts)
	if !started {
		return false, s.argumentErr
	}
	err = s.combine(ctx, y.Data)
	return err == nil, err
}

// acceptResults checks the arguments of a combine, and keeps its weights. On a GPU it also packs the results.
func (s *stepState) acceptResults(ctx context.Context, y Tensor, weights []float32, experts []int64) (accepted bool, err error) {
	var onGPU routingLocations
	if gpu.Loaded() && s.state == stateReceived && !s.poisoned() {
		if onGPU, err = s.locateResults(y, weights, experts); err != nil {
			return false, err
		}
	}
	if err := s.checkResults(y, weights); err != nil || s.poisoned() {
		return err == nil, err
	}
	if s.gpu.exec == nil {
		accepted = s.out.routedBy(experts)
	} else {
		accepted, err = s.packOnStream(ctx, y.Data, weights, experts, onGPU)
	}
	if accepted && weights != nil && s.b.cfg.Layout != PerRank {
		s.out.weights, s.out.weighted = grow(s.out.weights, len(weights)), true
		if !onGPU.weights {
			copy(s.out.weights, weights)
		}
	}
	return accepted, err
}

// checkResults validates the arguments of a combine.
func (s *stepState) checkResults(y Tensor, weights []float32) error {
	c, entries := &s.b.cfg, len(s.out.experts)
	switch {
	case y.DType != s.form.dtype && (y.DType != 0 || len(y.Data) > 0):
		return s.b.wrongType("y", y.DType, s.form.dtype)
	case s.state != stateReceived:
		return ErrOutOfStep
	case s.poisoned():
	case len(y.Data) != s.in.rows*s.form.rowBytes():
		return &ErrShape{Arg: "y", Len: len(y.Data) / s.form.dtype.Size(), Want: s.in.rows * s.form.hidden}
	case c.Layout == PerRank && len(weights) > 0:
		return fmt.Errorf("%w: the layout PerRank takes weights at dispatch only, and its combine is a plain sum", &ErrShape{Arg: "weights", Len: len(weights)})
	case c.Layout == PerRank || weights == nil && s.out.weighted:
	case weights == nil:
		return fmt.Errorf("%w: give them in Batch.Weights or to combine", &ErrShape{Arg: "weights", Want: entries})
	case len(weights) != entries:
		return &ErrShape{Arg: "weights", Len: len(weights), Want: entries}
	}
	return nil
}

// Result waits for the experts' results, sums them and writes out. It returns the outcome of the step, which is the same on all ranks:
// nil, *RankLost or *ErrRerun, *ErrPoisoned or *ErrMismatch. After an error out is unchanged, with the exception that [New] describes.
//
// Three errors concern this rank alone. *ErrShape means that out has the wrong size, and the call had no effect. ErrOutOfStep means
// that this step or an earlier one has not started its combine. *ErrCorrupt means that the results could not be read.
func (h Handle) Result(ctx context.Context, out *Output) (Report, error) {
	lock := h.enter()
	defer lock.leave()
	s, err := h.usable()
	switch {
	case err != nil:
		return Report{}, err
	case s.state < stateCombining:
		return Report{}, ErrOutOfStep
	}
	defer s.b.resumeWork()
	if out == nil {
		out = &Output{}
	}
	var y []byte
	if !s.poisoned() { // a failed step writes no output, so its Output need not be valid
		if y, err = s.checkOutput(out); err != nil {
			return Report{}, err
		}
	}
	if s.b.private != nil {
		s.sums.target = y
	}
	err = s.b.collect(ctx, s)
	s.sums.target = nil
	if err != nil {
		return Report{}, err
	}
	err = s.outcome()
	if err == nil && s.gpu.exec != nil {
		if err := s.sumOnGPU(ctx, y); err != nil {
			return Report{}, err
		}
	}
	s.used = true
	if err != nil {
		return Report{}, err
	}
	return Report{Epoch: s.result.Epoch, Seq: s.result.Seq, Active: s.result.Active, Tokens: s.out.tokens, Rows: s.in.count,
		Tainted: s.write(out, y), Marked: s.form.marked}, nil
}

// Fail makes the step fail on all ranks with *ErrPoisoned. It waits for the outcome and returns it. That is *ErrPoisoned, which wraps
// cause on this rank, or the loss of a rank, which takes precedence. If ctx is cancelled, it gives the Buffer up like any other call.
func (h Handle) Fail(ctx context.Context, cause error) error {
	lock := h.enter()
	defer lock.leave()
	s, err := h.usable()
	switch {
	case err != nil:
		return err
	case s.state >= stateCombining && !s.poisoned():
		return ErrOutOfStep
	}
	if s.b.private != nil && s.undecided() && cancelled(ctx) {
		err := s.b.private.fail(ctx, ctx.Err())
		if errors.Is(cause, err) {
			return cause
		}
		return errors.Join(cause, err)
	}
	s.giveUp(cause, ReasonFailed)
	if err := s.combineWithoutResults(ctx); err != nil {
		return err
	}
	if err := s.b.collect(ctx, s); err != nil {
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
	lock := h.enter()
	defer lock.leave()
	s := h.s
	if s == nil || s.gen != h.gen || s.state == stateFree {
		return
	}
	if s.gpu.exec != nil && s.state != stateDecided {
		s.leaveCallerMemory()
	}
	if !s.undecided() {
		s.b.release(s)
		return
	}
	s.gen++
	s.abandoned = true
	// the caller gave up after an argument was rejected, so send that reason to the other ranks
	if shape := (*ErrShape)(nil); s.b.private != nil && errors.As(s.argumentErr, &shape) {
		s.rejectArgument(shape)
	} else if s.b.private != nil {
		s.rejectArgument(s.argumentErr)
	}
	s.giveUp(errReleased, ReasonReleased)
	s.holdIfEnding()
	s.combineIfFailed()
	if s.state == stateReceived && !s.held {
		// The peers are waiting for this combine. If it cannot be sent now, the Buffer's next call tries again and reports the error.
		_ = s.combine(context.Background(), nil)
	}
}

// giveUp fails the step for the caller, who will pass no results. Unlike an error that was found in an attempt,
// that must outlast a loss.
func (s *stepState) giveUp(err error, reason Reason) {
	if s.state == stateStarted && s.errFromTake {
		s.localErr, s.errFromTake = nil, false
	}
	s.unroutable = false
	s.setLocalErr(err, reason, 0, 0)
}

var errReleased = errors.New("ep: handle released before its result")

// Err returns the reason why the step will fail, if this rank knows it already. Use it when Recv returns no rows while other steps are
// in flight, to tell an empty step from a failed one.
func (h Handle) Err() error {
	lock := h.enter()
	defer lock.leave()
	s, err := h.usable()
	if err != nil {
		return err
	}
	return s.knownErr()
}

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
	lock := h.enter()
	defer lock.leave()
	if s := h.peek(); s != nil && !s.knownToFail() {
		return s.out.experts
	}
	return nil
}

// Active returns the ranks and the version that the step was dispatched with. They are final once Recv has returned.
func (h Handle) Active() (route.Ranks, uint64) {
	lock := h.enter()
	defer lock.leave()
	if s := h.peek(); s != nil {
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
