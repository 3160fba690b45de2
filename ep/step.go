package ep

import (
	"cmp"
	"context"
	"errors"

	"github.com/serry-project/serry/pg"
)

// Step runs a whole step. It dispatches x, calls compute for the received rows, and combines the results that compute wrote to y, which
// is [h.Rows(), Hidden]. The other shapes are those of StartDispatch and Output.
//
// With the policy Rerun, Step repeats the step on the survivors whenever ranks are lost, so compute may be called more than once and
// must not change x. If every expert has a live replica, and its result for a row depends on that row alone, the output after a loss is
// bit-identical.
//
// An error from compute fails the step on all ranks with *ErrPoisoned, which wraps the error on this rank. The other errors are those
// of Recv and Result. y is not initialised, and its padding is not read. For a panic in compute, see [Handle.Release].
func Step(ctx context.Context, b *Buffer, x []float32, experts []int32, weights []float32,
	compute func(h Handle, y []float32) error, out *Output) (Report, error) {
	return b.step(ctx, Batch{X: pg.F32(x), Experts: experts, Weights: weights},
		func(h Handle, y Tensor) error { return compute(h, As[float32](y.Data)) }, out)
}

// StepBF16 is like Step, for BF16 rows.
func StepBF16(ctx context.Context, b *Buffer, x []uint16, experts []int32, weights []float32,
	compute func(h Handle, y []uint16) error, out *Output) (Report, error) {
	return b.step(ctx, Batch{X: pg.BF16(x), Experts: experts, Weights: weights},
		func(h Handle, y Tensor) error { return compute(h, As[uint16](y.Data)) }, out)
}

// StepBatch is like Step, for any row type. The Batch must have weights, unless the layout is PerRank.
func StepBatch(ctx context.Context, b *Buffer, in Batch, compute func(h Handle, y Tensor) error, out *Output) (Report, error) {
	return b.step(ctx, in, compute, out)
}

// step repeats stepOnce while it returns *ErrRerun and ctx has not ended.
func (b *Buffer) step(ctx context.Context, in Batch, compute func(h Handle, y Tensor) error, out *Output) (Report, error) {
	for reruns := 0; ; reruns++ {
		rep, err := b.stepOnce(ctx, in, compute, out)
		rep.Reruns = reruns
		if err == nil {
			return rep, nil
		}
		var rr *ErrRerun
		if !errors.As(err, &rr) {
			return rep, err
		}
		if ctx.Err() != nil {
			return rep, errors.Join(ctx.Err(), err)
		}
	}
}

func (b *Buffer) stepOnce(ctx context.Context, in Batch, compute func(h Handle, y Tensor) error, out *Output) (Report, error) {
	checked := cmp.Or(out, &Output{}) // before the dispatch, so that a wrong one fails the step on all ranks
	if b.limits.terse {
		checked = nil
	}
	h, err := b.start(ctx, in, b.cfg.Layout != PerRank, checked)
	if h, err = recv(ctx, h, err); err != nil {
		return Report{}, err
	}
	defer h.Release()
	y, err := h.YTensor()
	if err == nil {
		err = compute(h, y)
	}
	if err != nil {
		return Report{}, h.Fail(ctx, err)
	}
	return b.CombineTensor(ctx, h, y, nil, out)
}
