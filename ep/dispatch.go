package ep

import (
	"cmp"
	"context"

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
	b.progress.enter()
	defer b.progress.leave()
	defer b.metrics.resumeWork()
	if in.X.DType == 0 && len(in.X.Data) == 0 { // the zero Batch has no tokens
		in.X.DType = b.cfg.tokenType()
	}
	if b.closed {
		return Handle{}, ErrClosed
	}
	if err := b.backend.begin(ctx, b, in.X.DType); err != nil {
		return Handle{}, err
	}
	s := b.steps.free()
	if s == nil {
		return Handle{}, ErrNoBuffer
	}
	s.bind(b)
	s.form = resultForm{hidden: b.cfg.Hidden, dtype: b.cfg.DType}
	if gpu.Loaded() && in.Invalid == nil {
		var err error
		if in.Invalid, err = s.rows.enter(ctx, s.where.batch(&in)); err != nil {
			s.reset()
			return Handle{}, err
		}
	}
	b.steps.started++
	s.ctx, s.origin = ctx, b.steps.started
	if in.Invalid == nil {
		in.Invalid = b.checkLayer()
	}
	s.disp.place.begin(in.Invalid == nil)
	s.out.detours = b.allowDetours(in.Routing)
	s.disp.accept(&in, needWeights, out)
	err := s.disp.route()
	if err == nil {
		err = b.backend.startDispatch(ctx, s)
	}
	if err != nil {
		if refusesStream(err) { // nothing was sent, so the step does not count
			b.steps.started--
		}
		s.reset()
		return Handle{}, err
	}
	s.state = stateStarted
	b.positions.next++
	b.steps.live = append(b.steps.live, s)
	return Handle{s, s.gen}, nil
}

// accept validates a batch and copies it. A problem is recorded in localErr, so that it fails the step on all ranks.
func (d *dispatchHalf) accept(in *Batch, needWeights bool, out *Output) {
	s, c := d.step, &d.step.b.cfg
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
		in.Experts, in.Experts64, in.Renumber, in.Owners = r.experts, nil, nil, r.owners
		if in.Weights == nil {
			in.Weights = r.weights
		}
	} else if s.out.avoidsOverflow() {
		in.Owners = nil
	}
	tokens, shape := in.check(c, needWeights)
	s.out.tokens = tokens
	limit := c.MaxTokens
	if limit == 0 {
		limit = maxEntries / c.TopK
	}
	if s.explains && shape != nil && shape.Arg == "x" && in.entries() == (tokens+1)*c.TopK {
		shape.Want += c.Hidden // the length of Experts shows that the caller meant one more token, whose row is incomplete
	}
	var unfit error
	if out != nil {
		_, unfit = s.comb.checkOutput(out)
	}
	if shape != nil {
		s.rejectArgument(shape)
	} else if unfit != nil {
		s.rejectArgument(unfit)
	} else if tokens > limit {
		s.setLocalErr(&ErrTooManyTokens{Tokens: tokens, Max: limit}, ReasonTooManyTokens, uint32(tokens), uint32(limit))
	} else if err := cmp.Or(in.Into.check(s.b), checkOwners(in.Owners, c.Placement)); err != nil {
		s.setLocalErr(err, ReasonInput, 0, 0)
	} else {
		s.setMemoryErr(s.rows.stage(*in, tokens))
	}
}

// route plans the dispatch for the ranks that are active now. Its tokens can be read when it returns.
func (d *dispatchHalf) route() (err error) {
	b := d.step.b
	switch active, version := b.backend.Active(); {
	case !active.Has(b.rank):
		err = ErrSelf
	case active.Next(b.size) >= 0:
		err = ErrGrown
	default:
		d.plan(active, version)
	}
	return cmp.Or(d.step.rows.flush(), err)
}
