package ep

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// Combine calls StartCombine and then Result.
func (b *Buffer) Combine(ctx context.Context, h Handle, y []float32, out *Output) (Report, error) {
	if err := h.StartCombine(ctx, y); err != nil {
		return Report{}, err
	}
	return h.Result(ctx, out)
}

// CombineBF16 is like Combine, for BF16 rows.
func (b *Buffer) CombineBF16(ctx context.Context, h Handle, y []uint16, out *Output) (Report, error) {
	if err := h.StartCombineBF16(ctx, y); err != nil {
		return Report{}, err
	}
	return h.Result(ctx, out)
}

// CombineTensor calls StartCombineTensor and then Result.
func (b *Buffer) CombineTensor(ctx context.Context, h Handle, y Tensor, weights []float32, out *Output) (Report, error) {
	if err := h.StartCombineTensor(ctx, y, weights); err != nil {
		return Report{}, err
	}
	return h.Result(ctx, out)
}

// combineHalf is the Exchange of a step's combine: it sends the experts' results to their sources, and sums those that come back. After a
// loss it is planned again over the survivors.
type combineHalf struct {
	stepHalf
	survivors route.Ranks // the ranks of the dispatch that also take part in the combine
	relay     combineRelay
	begun     bool // see stepState.beginCombine
}

func (c *combineHalf) bind(s *stepState) {
	c.step = s
	c.relay.bind(s)
	c.Exchange = Exchange{Sizes: make([]int, s.b.size), Fill: c.fill, Take: c.take, Digest: digestCombine}
	c.fetch, c.replan = c.fetchResults, c.planAgain
}

func (c *combineHalf) reset() {
	c.lastLoss, c.begun = nil, false
	c.relay.reset()
}

// accept checks the arguments of a combine, and keeps its results and weights. It reports whether the combine can start.
func (c *combineHalf) accept(ctx context.Context, y Tensor, weights []float32, experts []int64) (accepted bool, err error) {
	s := c.step
	if gpu.Loaded() && s.state == stateReceived && !s.poisoned() {
		if err := s.where.results(y, weights, experts); err != nil {
			return false, err
		}
	}
	if err := c.checkResults(y, weights); err != nil || s.poisoned() {
		return err == nil, err
	}
	accepted, err = s.rows.keep(ctx, y.Data, weights, experts)
	if accepted && weights != nil && s.b.cfg.Layout != PerRank {
		s.out.weights, s.out.weighted = grow(s.out.weights, len(weights)), true
		if !s.where.weightsOnGPU {
			copy(s.out.weights, weights)
		}
	}
	return accepted, err
}

// checkResults validates the arguments of a combine.
func (c *combineHalf) checkResults(y Tensor, weights []float32) error {
	s, entries := c.step, len(c.step.out.experts)
	switch {
	case y.DType != s.form.dtype && (y.DType != 0 || len(y.Data) > 0):
		return s.b.wrongType("y", y.DType, s.form.dtype)
	case s.state != stateReceived:
		return ErrOutOfStep
	case s.poisoned():
	case len(y.Data) != s.in.rows*s.form.rowBytes():
		return &ErrShape{Arg: "y", Len: len(y.Data) / s.form.dtype.Size(), Want: s.in.rows * s.form.hidden}
	case s.b.cfg.Layout == PerRank && len(weights) > 0:
		return fmt.Errorf("%w: the layout PerRank takes weights at dispatch only, and its combine is a plain sum", &ErrShape{Arg: "weights", Len: len(weights)})
	case s.b.cfg.Layout == PerRank || weights == nil && s.out.weighted:
	case weights == nil:
		return fmt.Errorf("%w: give them in Batch.Weights or to combine", &ErrShape{Arg: "weights", Want: entries})
	case len(weights) != entries:
		return &ErrShape{Arg: "weights", Len: len(weights), Want: entries}
	}
	return nil
}

// planAgain implements queuedExchange.replan.
func (c *combineHalf) planAgain(active route.Ranks, _ uint64, cause error) bool {
	if cause != nil && !c.step.poisonIfOutOfMemory(cause) {
		return false
	}
	c.plan(active)
	return true
}

// plan computes the size of the combine part for each rank of the step that is still active.
func (c *combineHalf) plan(active route.Ranks) {
	s := c.step
	c.survivors, c.inPlace = s.active.And(active), route.Ranks{}
	if s.out.returning != nil && c.survivors != s.active {
		s.out.returning = s.hosts.Among(c.survivors)
	}
	s.rows.sizeResults(c.Sizes)
	for r := range c.Sizes {
		switch {
		case !c.survivors.Has(r):
			c.Sizes[r] = 0
		case s.poisoned():
			c.Sizes[r] = s.poisonBytes()
		default:
			c.Sizes[r] += c.relay.trailerBytes(r)
		}
	}
	c.Version = s.version
}

// fill writes the combine part for rank r. The part either refers to the results for r's rows, or contains them in the order
// in which r sent the rows.
func (c *combineHalf) fill(r int, dst []byte) {
	s := c.step
	faultpoint.Hit(faultpoint.EPCombineEncode)
	c.announceFetch(s.b.mem.combine)
	if len(dst) == 0 { // r was lost before the dispatch, so it has no rows here; this combine will be repeated without r
		return
	}
	h := c.header(halfCombine)
	if s.poisoned() {
		s.putPoison(&h, dst)
		return
	}
	if s.form.mark {
		h.flags |= flagMarked
	}
	rows := uint32(s.in.sources[r].rows)
	h.entries, h.rows = rows, rows
	h = s.rows.putResults(r, h, dst)
	h.put(dst)
}

// fetchResults starts reading the results that are on other hosts or GPUs. It runs before take. It ignores invalid parts, because
// take sees the same parts once the combine is decided, and reports the errors then.
func (c *combineHalf) fetchResults(parts [][]byte) {
	s := c.step
	if s.failedInDispatch || s.localErr != nil && !s.errFromTake || c.loss() != nil {
		return
	}
	s.form.marked = false
	s.sums.begin(true)
	defer s.sums.end()
	s.rows.fetchResults(c.trimParts(parts))
}

// resultFinder records where the result rows of one rank's part are. The part's sizes have been checked.
type resultFinder func(r int, h header, part []byte) error

// readEarly reads one part for fetchResults, and reports whether the others are still worth reading.
func (c *combineHalf) readEarly(r int, part []byte, find resultFinder) bool {
	s := c.step
	if !c.survivors.Has(r) {
		return true
	}
	var h header
	if h.parse(part, &c.raw) != nil || h.half != halfCombine || h.version != s.version || h.poisoned() || !s.form.describes(&h) {
		return false
	}
	return c.readPart(r, &h, part, find) == nil
}

func (c *combineHalf) readPart(r int, h *header, part []byte, find resultFinder) error {
	s := c.step
	s.form.marked = s.form.marked || h.flags&flagMarked != 0
	part = c.relay.withoutTrailer(r, part)
	if err := h.parseCombine(part, s.form.rowBytes(), s.out.expected(r)); err != nil {
		return err
	}
	if h.onGPU() != s.b.cfg.GPU {
		return errMemoryKind
	}
	return find(r, *h, part)
}

func (c *combineHalf) take(parts [][]byte) {
	if s := c.step; !s.failedInDispatch && c.loss() == nil {
		defer s.sums.end()
		s.rows.takeResults(c.trimParts(parts))
	}
}

// read locates the experts' results for this rank's tokens, and reports whether they can be summed.
func (c *combineHalf) read(parts [][]byte, find resultFinder) bool {
	s := c.step
	s.resetTake()
	s.form.marked = false
	s.sums.begin(false)
	var lowest header
	for r, part := range parts {
		if !c.survivors.Has(r) {
			continue
		}
		var h header
		err := h.parse(part, &c.raw)
		switch {
		case err != nil:
		case h.half != halfCombine || h.version != s.version:
			err = fmt.Errorf("half %d of version %d, want %d of %d", h.half, h.version, halfCombine, s.version)
		case h.poisoned():
			p := h.poisonOf(int(h.rows), part)
			p.everywhere, s.agreedErr = p.Reason == ReasonFailed && c.failedAlike(parts, p.text), p
			return false
		case lowest.half != 0 && h.hidden != lowest.hidden:
			s.agreedErr = &ErrMismatch{Rank: r, Field: "Hidden", Theirs: uint64(h.hidden), Want: uint64(lowest.hidden)}
			return false
		case lowest.half != 0 && h.dtype != lowest.dtype:
			s.agreedErr = &ErrMismatch{Rank: r, Field: "DType", Theirs: uint64(h.dtype), Want: uint64(lowest.dtype)}
			return false
		case !s.form.describes(&h): // the sender expects results of another size or type; the part from this rank to itself reveals that mismatch
			lowest = h
		case s.localErr == nil:
			lowest = h
			err = c.readPart(r, &h, part, find)
		}
		if err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
		}
	}
	return s.localErr == nil
}

// markLost marks the entries whose ranks were lost after the dispatch.
func (c *combineHalf) markLost() {
	s := c.step
	if c.survivors != s.active {
		s.out.markLost(s.active.Minus(c.survivors))
	}
}

// listTerms lists the located results that make up each sum, and reports whether it could.
func (c *combineHalf) listTerms() bool {
	s := c.step
	s.out.applySkip()
	err := s.sums.listTerms()
	if err != nil {
		s.setTakeErr(err, ReasonCorrupt, 0, 0)
	}
	return err == nil
}

// failedAlike reports whether every rank has called Fail with the same error text.
func (c *combineHalf) failedAlike(parts [][]byte, text string) bool {
	for r := c.survivors.Next(0); r >= 0; r = c.survivors.Next(r + 1) {
		var h header
		if h.parse(parts[r], &c.raw) != nil || !h.poisoned() || h.reason != ReasonFailed || h.poisonOf(r, parts[r]).text != text {
			return false
		}
	}
	return text != ""
}

// loss returns an error if ranks were lost during the step and the policy does not allow it to finish without them. It depends only on
// agreed facts, so all survivors get the same error.
func (c *combineHalf) loss() error {
	s := c.step
	lost := s.active.Minus(c.survivors)
	switch policy := s.b.cfg.Policy; {
	case c.lastLoss == nil || policy == Continue:
		return nil
	case policy == Fail:
		lost = lost.Or(c.failed())
	}
	if lost.Empty() {
		return nil
	}
	loss := &RankLost{Lost: lost.Slots(), Epoch: c.lastLoss.Epoch, Err: c.lastLoss.Err}
	return s.b.underPolicy(loss, loss)
}

// failed returns the ranks whose loss was reported at this half, apart from those that left after a drain. Such
// a rank holds no expert, or has been replaced since.
func (c *combineHalf) failed() route.Ranks {
	s, lost := c.step, c.lost
	p := s.b.cfg.Placement
	for _, rank := range lost.And(p.Drained).Slots() {
		if s.active.Has(rank) || len(p.Resident(rank)) == 0 {
			lost.Del(rank)
		}
	}
	return lost
}
