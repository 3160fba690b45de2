package ep

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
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
	Exchange
	step      *stepState
	survivors route.Ranks // the ranks of the dispatch that also take part in the combine
	inPlace   route.Ranks // the ranks that read results straight from this rank's memory
	relay     combineRelay
	begun     bool // see stepState.beginCombine
}

func (c *combineHalf) bind(s *stepState) {
	c.step = s
	c.relay.bind(s)
	c.Exchange = Exchange{Sizes: make([]int, s.b.size), Fill: c.fill, Take: c.take, Digest: digestCombine, fetch: c.fetchResults, replan: c.planAgain}
}

func (c *combineHalf) reset() {
	c.lastLoss, c.begun = nil, false
	c.relay.reset()
}

// planAgain implements Exchange.replan.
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
	c.survivors, c.inPlace, s.gpu.queued = s.active.And(active), route.Ranks{}, false
	if s.out.returning != nil && c.survivors != s.active {
		s.out.returning = s.hosts.Among(c.survivors)
	}
	if err := c.relay.plan(); err != nil {
		s.setLocalErr(err, ReasonMemory, 0, 0)
	}
	for r := range c.Sizes {
		switch {
		case !c.survivors.Has(r):
			c.Sizes[r] = 0
		case s.poisoned():
			c.Sizes[r] = s.poisonBytes()
		default:
			c.Sizes[r] = c.chooseForm(r) + c.relay.trailerBytes(r)
		}
	}
	c.Version = s.version
}

// chooseForm decides whether rank r reads its results in place, and returns the size of its part without the trailer.
func (c *combineHalf) chooseForm(r int) int {
	s, src := c.step, &c.step.in.sources[r]
	inline, shared := combinePart(src.rows, s.form.rowBytes()), sharedCombinePart(src.spans.to-src.spans.from)
	switch {
	case s.b.cfg.GPU:
		return gpuCombinePart
	case c.relay.summed(r):
		return c.relay.partBytes(r)
	case s.b.readsInPlace(r, s.b.mem.combine, inline, shared):
		c.inPlace.Add(r)
		return shared
	}
	return inline
}

// fill writes the combine part for rank r. The part either refers to the results for r's rows, or contains them in the order
// in which r sent the rows.
func (c *combineHalf) fill(r int, dst []byte) {
	s := c.step
	faultpoint.Hit(faultpoint.EPCombineEncode)
	s.b.fetchWith(s.b.mem.combine, c.fetch)
	if len(dst) == 0 { // r was lost before the dispatch, so it has no rows here; this combine will be repeated without r
		return
	}
	h := s.header(halfCombine)
	if s.poisoned() {
		s.putPoison(&h, dst)
		return
	}
	if s.form.mark {
		h.flags |= flagMarked
	}
	src, rest := &s.in.sources[r], c.relay.putTrailer(r, dst)[headerBytes:]
	h.entries, h.rows = uint32(src.rows), uint32(src.rows)
	if c.relay.summed(r) {
		c.relay.fill(r, &h, rest)
	} else if s.b.cfg.GPU {
		s.offer(s.b.mem.combine, rest, s.gpu.pack(r))
	} else if c.inPlace.Has(r) {
		spans := s.in.spans[src.spans.from:src.spans.to]
		h.flags, h.entries = h.flags|flagShared, uint32(len(spans))
		rest = rest[lend(s.b.mem.combine, r, s.in.results, rest):]
		size, remote := s.form.rowBytes(), onAnotherHost(s.b.mem.combine, r)
		for i, sp := range spans {
			sp.put(rest[i*spanBytes:])
			if remote {
				s.b.mem.combine.Send(r, s.in.results.data[int(sp.first)*size:][:int(sp.count)*size])
			}
		}
		clear(rest[len(spans)*spanBytes:])
	} else {
		clear(rest[ranges.Pack(rest, s.in.results.data, s.form.rowBytes(), s.in.moves[src.moves.from:src.moves.to]):])
	}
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
	for r, part := range s.trimParts(parts) {
		if !c.survivors.Has(r) || !s.b.cfg.GPU && !onAnotherHost(s.b.mem.combine, r) {
			continue
		}
		var h header
		if h.parse(part, &s.raw) != nil || h.half != halfCombine || h.version != s.version || h.poisoned() || !s.form.describes(&h) {
			return
		}
		s.form.marked = s.form.marked || h.flags&flagMarked != 0
		if s.sums.read(r, &h, c.relay.withoutTrailer(r, part)) != nil {
			return
		}
	}
	if s.b.cfg.GPU {
		s.resetTake()
		s.queueReads()
	}
}

// take locates the experts' results for this rank's tokens, and sums them without copying them first.
func (c *combineHalf) take(parts [][]byte) {
	s := c.step
	if s.failedInDispatch || c.loss() != nil || s.gpu.queued { // in the last case fetchResults has done all of this
		return
	}
	s.resetTake()
	s.form.marked = false
	s.sums.begin(false)
	defer s.sums.end()
	var lowest header
	for r, part := range s.trimParts(parts) {
		if !c.survivors.Has(r) {
			continue
		}
		var h header
		err := h.parse(part, &s.raw)
		switch {
		case err != nil:
		case h.half != halfCombine || h.version != s.version:
			err = fmt.Errorf("half %d of version %d, want %d of %d", h.half, h.version, halfCombine, s.version)
		case h.poisoned():
			p := h.poisonOf(int(h.rows), part)
			p.everywhere, s.agreedErr = p.Reason == ReasonFailed && c.failedAlike(parts, p.text), p
			return
		case lowest.half != 0 && h.hidden != lowest.hidden:
			s.agreedErr = &ErrMismatch{Rank: r, Field: "Hidden", Theirs: uint64(h.hidden), Want: uint64(lowest.hidden)}
			return
		case lowest.half != 0 && h.dtype != lowest.dtype:
			s.agreedErr = &ErrMismatch{Rank: r, Field: "DType", Theirs: uint64(h.dtype), Want: uint64(lowest.dtype)}
			return
		case !s.form.describes(&h): // the sender expects results of another size or type; the part from this rank to itself reveals that mismatch
			lowest = h
		case s.localErr == nil:
			lowest, s.form.marked = h, s.form.marked || h.flags&flagMarked != 0
			err = s.sums.read(r, &h, c.relay.withoutTrailer(r, part))
		}
		if err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
		}
	}
	if s.localErr == nil {
		c.sumResults()
	}
}

// sumResults sums the results of the surviving ranks, once they are located, and reports whether it could. On a GPU it only lists the terms.
func (c *combineHalf) sumResults() bool {
	s := c.step
	if c.survivors != s.active {
		s.out.markLost(s.active.Minus(c.survivors))
	}
	if err := s.fetchWeights(); err != nil {
		s.setTakeErr(err, ReasonMemory, 0, 0)
		return false
	}
	s.out.applySkip()
	if err := s.sums.sum(); err != nil {
		s.setTakeErr(err, ReasonCorrupt, 0, 0)
		return false
	}
	return true
}

// failedAlike reports whether every rank has called Fail with the same error text.
func (c *combineHalf) failedAlike(parts [][]byte, text string) bool {
	s := c.step
	for r := c.survivors.Next(0); r >= 0; r = c.survivors.Next(r + 1) {
		var h header
		if h.parse(parts[r], &s.raw) != nil || !h.poisoned() || h.reason != ReasonFailed || h.poisonOf(r, parts[r]).text != text {
			return false
		}
	}
	return text != ""
}

// loss returns an error if ranks were lost during the step and the policy does not allow it to finish without them. It depends only on
// agreed facts, so all survivors get the same error. It matters only for a Buffer from New; with one from Open, the group reports the loss
// earlier.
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
