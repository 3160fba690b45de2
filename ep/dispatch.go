package ep

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg"
)

// StartDispatch sends the tokens of a batch to their experts, and returns a handle for the rest of the step. It waits for peers only
// if they are several steps behind.
//
// x is [T, Hidden], where T may differ between ranks and may be 0. experts is [T, TopK], with ids from 0 to Experts-1, or -1 for none.
// A token may name an expert twice. weights is [T, TopK], and this rank applies it in combine; the weight of a -1 is not read. The
// caller may reuse all three slices when the call returns.
//
// Invalid input is not reported here, because the other ranks would then wait for this one. It fails the step on all ranks instead,
// and Recv returns the cause. StartDispatch itself returns *RankLost or *ErrRerun, ErrNoBuffer, ErrSelf, ErrClosed, the error of ctx,
// and for a Buffer from Open, ErrDType.
func (b *Buffer) StartDispatch(ctx context.Context, x []float32, experts []int32, weights []float32) (Handle, error) {
	return b.start(ctx, Batch{X: pg.F32(x), Experts: experts, Weights: weights}, true, nil)
}

// StartDispatchBF16 is like StartDispatch, for BF16 rows.
func (b *Buffer) StartDispatchBF16(ctx context.Context, x []uint16, experts []int32, weights []float32) (Handle, error) {
	return b.start(ctx, Batch{X: pg.BF16(x), Experts: experts, Weights: weights}, true, nil)
}

// StartDispatchBatch is like StartDispatch, but accepts any row type, and all the options of a Batch.
func (b *Buffer) StartDispatchBatch(ctx context.Context, in Batch) (Handle, error) {
	return b.start(ctx, in, false, nil)
}

// Dispatch calls StartDispatch and then Recv. After an error there is no handle to release.
func (b *Buffer) Dispatch(ctx context.Context, x []float32, experts []int32, weights []float32) (Handle, error) {
	h, err := b.StartDispatch(ctx, x, experts, weights)
	return recv(ctx, h, err)
}

// DispatchBF16 is like Dispatch, for BF16 rows.
func (b *Buffer) DispatchBF16(ctx context.Context, x []uint16, experts []int32, weights []float32) (Handle, error) {
	h, err := b.StartDispatchBF16(ctx, x, experts, weights)
	return recv(ctx, h, err)
}

// DispatchBatch calls StartDispatchBatch and then Recv.
func (b *Buffer) DispatchBatch(ctx context.Context, in Batch) (Handle, error) {
	h, err := b.StartDispatchBatch(ctx, in)
	return recv(ctx, h, err)
}

func recv(ctx context.Context, h Handle, err error) (Handle, error) {
	if err != nil {
		return Handle{}, err
	}
	if err := h.Recv(ctx); err != nil {
		h.Release()
		return Handle{}, err
	}
	return h, nil
}

// start begins a step. If out is not nil, it is validated together with the batch, so that a wrong Output fails the step on all ranks.
func (b *Buffer) start(ctx context.Context, in Batch, needWeights bool, out *Output) (Handle, error) {
	if in.X.DType == 0 && len(in.X.Data) == 0 { // the zero Batch has no tokens
		in.X.DType = b.cfg.tokenType()
	}
	switch {
	case b.closed:
		return Handle{}, ErrClosed
	case b.private == nil && !b.cfg.dispatches(in.X.DType):
		return Handle{}, ErrDType
	}
	if err := b.driveAbandoned(ctx, b.freeStep() == nil); err != nil {
		return Handle{}, err
	}
	if err := b.unreportedLoss; err != nil {
		b.unreportedLoss, b.reportedEpoch = nil, lossVersion(err)
		return Handle{}, err
	}
	s := b.freeStep()
	if s == nil {
		return Handle{}, ErrNoBuffer
	}
	s.bind(b)
	s.form = resultForm{hidden: b.cfg.Hidden, dtype: b.cfg.DType}
	if gpu.Loaded() {
		if err := s.locateBatch(ctx, &in); err != nil {
			s.reset()
			return Handle{}, err
		}
	}
	b.started++
	s.origin = b.started
	s.accept(&in, needWeights, out)
	if err := s.publish(ctx); err != nil {
		if refusesStream(err) { // nothing was sent, so the step does not count
			b.started--
		}
		s.reset()
		return Handle{}, err
	}
	s.state = stateStarted
	b.live = append(b.live, s)
	return Handle{s, s.gen}, nil
}

// accept validates a batch and copies it. A problem is recorded in localErr, so that it fails the step on all ranks.
func (s *stepState) accept(in *Batch, needWeights bool, out *Output) {
	c := &s.b.cfg
	if in.Invalid != nil {
		s.out.tokens = 0
		s.setLocalErr(in.Invalid, ReasonInput, 0, 0)
		return
	}
	if !c.dispatches(in.X.DType) {
		s.out.tokens = 0
		s.rejectArgument(&errDType{arg: "x", has: in.X.DType, want: c.tokenType()})
		return
	}
	if r := in.Routing; r != nil {
		in.Experts, in.Experts64, in.Renumber = r.experts, nil, nil
		if in.Weights == nil {
			in.Weights = r.weights
		}
	}
	tokens, shape := in.check(c, needWeights)
	s.out.tokens = tokens
	limit := c.MaxTokens
	if limit == 0 {
		limit = maxEntries / c.TopK
	}
	if s.b.private != nil && shape != nil && shape.Arg == "x" && in.entries() == (tokens+1)*c.TopK {
		shape.Want += c.Hidden // the length of Experts shows that the caller meant one more token, whose row is incomplete
	}
	var unfit error
	if out != nil {
		_, unfit = s.checkOutput(out)
	}
	if shape != nil {
		s.rejectArgument(shape)
	} else if unfit != nil {
		s.rejectArgument(unfit)
	} else if tokens > limit {
		s.setLocalErr(&ErrTooManyTokens{Tokens: tokens, Max: limit}, ReasonTooManyTokens, uint32(tokens), uint32(limit))
	} else if err := in.Into.check(s.b); err != nil {
		s.setLocalErr(err, ReasonInput, 0, 0)
	} else if err := s.stage(in, tokens); err != nil {
		s.setMemoryErr(err)
	}
}

// stage copies a valid batch.
func (s *stepState) stage(in *Batch, tokens int) error {
	if s.b.cfg.GPU {
		if err := s.stageOnGPU(in, tokens); err != nil {
			return err
		}
	}
	return s.out.stage(in, tokens)
}

// publish routes the batch over the active ranks and starts the pair. It tries again if the active ranks change in between.
func (s *stepState) publish(ctx context.Context) error {
	b := s.b
	for {
		active, version := b.g.Active()
		var err error
		switch {
		case !active.Has(b.rank):
			err = ErrSelf
		case active.Next(b.size) >= 0:
			err = ErrGrown
		default:
			s.planDispatch(active, version)
		}
		if err := cmp.Or(s.leaveStream(), err); err != nil {
			return err
		}
		p, err := b.g.StartPair(ctx, &s.disp)
		switch {
		case err == nil:
			s.pair = p
			return nil
		case s.poisonIfOutOfMemory(err):
		case !errors.Is(err, ErrMoved):
			return b.onGroupError(ctx, nil, err)
		case ctx.Err() != nil:
			return ctx.Err()
		}
	}
}

// planDispatch routes the batch over a set of ranks and sizes the parts for them.
func (s *stepState) planDispatch(active route.Ranks, version uint64) {
	b := s.b
	b.updateTable(active, version)
	s.active, s.survivors, s.version, s.disp.Version = active, active, version, version
	if s.unroutable {
		s.localErr, s.unroutable = nil, false
	}
	if s.localErr == nil {
		if reason, x, y, err := s.out.route(); err != nil {
			s.setLocalErr(err, reason, x, y)
		} else if total := s.inlineDispatchBytes(); total > b.stagingBytes {
			s.setLocalErr(&ErrTooManyTokens{Tokens: s.out.tokens, Bytes: total, Slot: b.stagingBytes},
				ReasonTooManyTokens, uint32(s.out.tokens), uint32(b.cfg.MaxTokens))
		}
		s.unroutable = s.localErr != nil
	}
	s.inPlace = route.Ranks{}
	if b.cfg.GPU && s.localErr == nil {
		s.inPlace = s.stagedReaders()
		if err := s.packTokens(); err != nil {
			s.setMemoryErr(err)
		}
	}
	for r := range s.disp.Sizes {
		switch {
		case !active.Has(r):
			s.disp.Sizes[r] = 0
		case s.localErr != nil:
			s.disp.Sizes[r] = s.poisonBytes()
		case b.cfg.GPU && s.inPlace.Has(r):
			s.disp.Sizes[r] = gpuDispatchPart(s.out.plan.Count(r), s.out.tokens, b.format[tensorWeights])
		case b.cfg.GPU:
			s.disp.Sizes[r] = gpuDispatchPart(s.out.plan.Count(r), s.out.plan.TokenCount(r), b.format[tensorWeights])
		default:
			entries := s.out.plan.Count(r)
			s.disp.Sizes[r] = s.choosePartSize(r, b.mem.dispatch, dispatchPart(entries, s.out.plan.TokenCount(r), b.tokenBytes),
				sharedDispatchPart(entries))
		}
	}
}

// inlineDispatchBytes returns the total size of the dispatch parts if all rows were copied into them. A batch must fit in the staging
// buffer in that form, so that the limit does not depend on the transport.
func (s *stepState) inlineDispatchBytes() (n int) {
	for r := s.active.Next(0); r >= 0; r = s.active.Next(r + 1) {
		n += dispatchPart(s.out.plan.Count(r), s.out.plan.TokenCount(r), s.b.tokenBytes)
	}
	return n
}

// fillDispatch writes the part for rank r.
func (s *stepState) fillDispatch(r int, dst []byte) {
	faultpoint.Hit(faultpoint.EPDispatchEncode)
	s.b.fetchWith(s.b.mem.dispatch, s.disp.fetch)
	h := s.header(halfDispatch)
	if s.localErr != nil {
		s.putPoison(&h, dst)
		return
	}
	h.entries, h.rows = uint32(s.out.plan.Count(r)), uint32(s.out.plan.TokenCount(r))
	h.detail = s.origin
	if s.out.reused != nil {
		h.flags, h.detail = h.flags|flagReuses, s.out.reused.origin
	}
	s.out.putEntries(dst[headerBytes:], r)
	rest := dst[headerBytes+int(h.entries)*entryBytes:]
	if s.b.cfg.GPU {
		s.offer(s.b.mem.dispatch, rest, s.tokensFor(r))
		rest = rest[collectives.PullBytes:]
	}
	switch {
	case !s.inPlace.Has(r):
		clear(rest[s.out.putRows(rest, r):])
	case s.b.cfg.GPU:
		h.flags |= flagShared
		clear(rest[copy(rest, s.out.rows[tensorWeights]):])
	default:
		h.flags |= flagShared
		clear(rest[lend(s.b.mem.dispatch, r, &s.out.mem, rest):])
		if mem := s.b.mem.dispatch; onAnotherHost(mem, r) {
			s.out.eachRow(r, func(row []byte) { mem.Send(r, row) })
		}
	}
	h.put(dst)
}

// fetchDispatch runs before takeDispatch if rows have to be read from other hosts or GPUs. Rows in host memory are read directly into
// their final positions.
func (s *stepState) fetchDispatch(parts [][]byte) {
	s.fetched = true
	s.layOut(parts)
	if !s.b.cfg.GPU {
		s.in.fetch()
	}
}

// takeDispatch is the Take callback of the dispatch. It copies the received rows that are not yet in their final positions.
func (s *stepState) takeDispatch(parts [][]byte) {
	if !s.fetched {
		s.layOut(parts)
	}
	if !s.b.cfg.GPU {
		s.in.gather()
	}
}

// layOut reads the headers and indexes of all ranks, and gives every row its memory.
func (s *stepState) layOut(parts [][]byte) {
	s.in.empty()
	s.resetTake()
	s.gpu.queued = false
	s.readDispatch(s.trimParts(parts))
	if !s.poisoned() {
		if e := s.in.arrange(); e != nil {
			s.setTakeErr(e, ReasonOverflow, uint32(e.Rows), uint32(e.Max))
		}
	}
	if !s.poisoned() {
		s.in.assignRows()
		err := s.in.allocate()
		if err == nil && s.b.cfg.GPU {
			err = s.pullTokens()
		}
		if err != nil {
			s.setTakeErr(err, ReasonMemory, 0, 0)
		}
	}
	if s.poisoned() {
		s.in.empty()
	}
}

// readDispatch validates all parts and reads their indexes into s.in. A mismatch or poison in a header sets agreedErr, since all
// receivers see the same headers. Any other problem sets localErr.
func (s *stepState) readDispatch(parts [][]byte) {
	b := s.b
	var want header
	var routings routingCheck
	first := true
	for r, part := range parts {
		if !s.active.Has(r) {
			if s.localErr == nil && s.out.reused != nil {
				s.in.padLostRank(r, s.out.reused.sentBy(r))
			}
			continue
		}
		var h header
		if err := h.parse(part, &s.raw); err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
			continue
		}
		if first {
			want, first = h, false
			want.version, want.half = s.version, halfDispatch
			s.origin = h.detail
		}
		// A rank with invalid input may not know the step's shape, so its configuration is not compared with the others'.
		if v := routings.add(r, &h); v != nil {
			s.agreedErr = v
		} else if v := compare(r, &h, &want); v != nil && h.reason != ReasonInput {
			s.agreedErr = v
		} else if h.poisoned() {
			s.agreedErr = h.poisonOf(r, part)
		}
		if s.agreedErr != nil {
			return
		}
		b.noteReader(r, &h)
		if s.localErr != nil {
			continue
		}
		if err := s.readSource(r, &h, part); err != nil {
			s.setTakeErr(&ErrCorrupt{Rank: r, Why: err.Error()}, ReasonCorrupt, 0, 0)
		}
	}
	if n := s.in.count; n > b.maxRows {
		s.setTakeErr(&ErrOverflow{Rows: n, Max: b.maxRows}, ReasonOverflow, uint32(n), uint32(b.maxRows))
	}
}

// routingCheck detects ranks that reuse the Routings of different steps. They would not receive the rows that they expect.
type routingCheck struct {
	seen bool
	want uint64
}

// add compares the Routing in the header of rank r with those of the headers that were added before. A rank without tokens needs no
// Routing.
func (c *routingCheck) add(r int, h *header) error {
	if h.poisoned() || h.half != halfDispatch || !h.reuses() && h.tokens == 0 {
		return nil
	}
	var origin uint64 // identifies the step from which the rank's Routing comes; 0 if it has none
	if h.reuses() {
		origin = uint64(h.detail) + 1
	}
	if !c.seen {
		c.seen, c.want = true, origin
	} else if origin != c.want {
		return &ErrMismatch{Rank: r, Field: "Routing", Theirs: origin, Want: c.want}
	}
	return nil
}

// readSource reads the index of one rank's part and finds its rows.
func (s *stepState) readSource(r int, h *header, part []byte) (err error) {
	b, in := s.b, &s.in
	if int(h.topK) != b.cfg.TopK {
		return fmt.Errorf("top %d, want %d", h.topK, b.cfg.TopK)
	}
	inPart := b.tokenBytes
	if b.cfg.GPU {
		inPart = b.format[tensorWeights]
	}
	if h.onGPU() != b.cfg.GPU {
		return errMemoryKind
	}
	if err := h.fits(part, inPart); err != nil {
		return err
	}
	from, n := len(in.entries), int(h.entries)
	src := source{mem: part[headerBytes+n*entryBytes:], held: h.held(), shared: h.shared(), rows: n, entries: interval{from, from + n}}
	if b.cfg.Layout == PerRank {
		src.rows = int(h.rows)
	}
	if h.onGPU() {
		if err := checkReference(src.mem, src.held*b.format.packed()); err != nil {
			return err
		}
	} else if src.shared {
		size := uint64(b.format.offset(nTensors, src.held, tensorAlign))
		src.remote = onAnotherHost(b.mem.dispatch, r)
		if !src.remote {
			src.mem, err = sharedRows(b.mem.dispatch, r, getOffset(src.mem), 0, size)
		} else {
			src.mem = nil
			if !b.mem.dispatch.Attached(r, 0, size) {
				err = fmt.Errorf("its %d tokens lie outside of the memory that it has lent", src.held)
			}
		}
		if err != nil {
			return err
		}
	}
	if cap(in.entries) < from+n {
		in.entries = append(make([]entry, 0, (from+n)*5/4), in.entries...)
	}
	in.entries = in.entries[:from+n]
	in.sources[r], in.count = src, in.count+src.rows
	return h.parseEntries(part, b.local, in.entries[from:])
}

// trimParts drops the parts beyond the placement's ranks. The group passes a part for every rank up to its capacity, including ranks that
// may join later.
func (s *stepState) trimParts(parts [][]byte) [][]byte { return parts[:s.b.size] }

// compare returns an *ErrMismatch for the first field in which the header of rank r differs from want, or nil.
func compare(r int, h, want *header) error {
	for _, f := range [...]struct {
		name         string
		theirs, want uint64
	}{
		{"half", uint64(h.half), uint64(want.half)},
		{"Experts", uint64(h.experts), uint64(want.experts)},
		{"TopK", uint64(h.topK), uint64(want.topK)},
		{"Hidden", uint64(h.hidden), uint64(want.hidden)},
		{"DType", uint64(h.dtype), uint64(want.dtype)},
		{"Config", h.config, want.config},
		{"Placement", h.placement, want.placement},
		{"version", h.version, want.version},
	} {
		if f.theirs != f.want {
			return &ErrMismatch{Rank: r, Field: f.name, Theirs: f.theirs, Want: f.want}
		}
	}
	return nil
}
