package pg

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
)

// All operations are collective: every active rank must issue them in the same order, with equal dtypes and lengths. Otherwise the group
// fails with ErrMismatch. The caller may reuse the buffers when a call returns. After an error the output is undefined. Group lists the
// errors.

// Do runs an operation that the other methods do not cover. collectives.Call describes its buffers. InParts and OutParts must have
// Size() entries, or be nil for equal parts.
func (g *Group) Do(ctx context.Context, call *collectives.Call) (Result, error) {
	return g.do(ctx, call)
}

// Barrier returns when every active rank has entered it.
func (g *Group) Barrier(ctx context.Context) (Result, error) {
	return g.do(ctx, &collectives.Call{Kind: collectives.Barrier})
}

// AllReduce reduces the elements of in over the active ranks, in the fixed tree order of the ranks, into out on every
// rank. in and out have equal length and dtype and may be the same memory.
func (g *Group) AllReduce(ctx context.Context, out, in Buffer, op ReduceOp) (Result, error) {
	if err := sameType(collectives.AllReduce, out, in); err != nil {
		return Result{}, err
	}
	return g.do(ctx, &collectives.Call{Kind: collectives.AllReduce, DType: in.DType, Reduce: op, In: in.Data, Out: out.Data})
}

// Broadcast copies the buffer of group rank root to every rank. If root is lost, all others get a *collectives.ErrSourceLost (Continue)
// or a *RankLost (Raise).
func (g *Group) Broadcast(ctx context.Context, buf Buffer, root int) (Result, error) {
	return g.do(ctx, &collectives.Call{Kind: collectives.Broadcast, DType: buf.DType, Root: root, In: buf.Data, Out: buf.Data})
}

// AllGather concatenates every rank's in, in rank order, into out on every rank. counts[r] is the number of elements from rank r, and
// must be equal on all ranks. If counts is nil, all ranks have as many as in. The part of an inactive rank is zeroed.
func (g *Group) AllGather(ctx context.Context, out, in Buffer, counts []int) (Result, error) {
	if err := sameType(collectives.AllGather, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.AllGather, DType: in.DType, In: in.Data, Out: out.Data}, nil, counts)
}

// AllToAll sends sendCounts[r] elements of in to rank r, and receives recvCounts[r] elements from it into out. The parts are in rank
// order, and nil counts mean equal parts. Each pair of ranks must agree on their counts. The part of an inactive rank is zeroed.
func (g *Group) AllToAll(ctx context.Context, out, in Buffer, recvCounts, sendCounts []int) (Result, error) {
	if err := sameType(collectives.AllToAll, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.AllToAll, DType: in.DType, In: in.Data, Out: out.Data}, sendCounts, recvCounts)
}

// Reduce reduces in over the active ranks into out on root, with the same bits as AllReduce. On root, out has the length and dtype of
// in, and may be the same memory. Other ranks ignore out, and their in is unchanged. If root is lost, Result.Active lacks it and no rank
// has the result.
func (g *Group) Reduce(ctx context.Context, out, in Buffer, op ReduceOp, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Reduce, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.do(ctx, &collectives.Call{Kind: collectives.Reduce, DType: in.DType, Reduce: op, Root: root, In: in.Data, Out: out.Data})
}

// ReduceScatter reduces the inputs of the active ranks, with the same bits as AllReduce, and gives each rank one part of the result.
// counts[r] is the number of elements for rank r, and must be equal on all ranks. nil means equal parts. The output may be this rank's
// part of the input.
func (g *Group) ReduceScatter(ctx context.Context, out, in Buffer, op ReduceOp, counts []int) (Result, error) {
	if err := sameType(collectives.ReduceScatter, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.ReduceScatter, DType: in.DType, Reduce: op, In: in.Data, Out: out.Data}, counts, nil)
}

// Gather concatenates every rank's in, in rank order, into out on root. Other ranks ignore out. counts is as for AllGather. On root, in
// may be its own part of out. The part of an inactive rank is zeroed. If root is lost, Result.Active lacks it and no rank has the
// result.
func (g *Group) Gather(ctx context.Context, out, in Buffer, counts []int, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Gather, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.Gather, DType: in.DType, Root: root, In: in.Data, Out: out.Data}, nil, counts)
}

// Scatter copies each rank's part of root's in to that rank's out. Other ranks ignore in. counts[r] is the number of elements for rank
// r, and must be equal on all ranks. If counts is nil, all ranks get as many as out holds. On root, out may be its own part of in. If
// root is lost, all others get a *collectives.ErrSourceLost (Continue) or a *RankLost (Raise).
func (g *Group) Scatter(ctx context.Context, out, in Buffer, counts []int, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Scatter, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.Scatter, DType: out.DType, Root: root, In: in.Data, Out: out.Data}, counts, nil)
}

// doWithCounts runs a call whose parts are given as numbers of elements.
func (g *Group) doWithCounts(ctx context.Context, call *collectives.Call, in, out []int) (Result, error) {
	s := split{in, out, call.DType.Size(), g.Size()}
	if err := g.w.beginCall(ctx); err != nil {
		return Result{}, err
	}
	return g.driver.run(ctx, call, &s)
}

// split says how a call's buffers are divided among the ranks. A nil slice means equal parts.
type split struct {
	in, out []int
	unit    int // bytes for each counted element
	size    int // the group's size at the time of the call
}

// setParts sets the call's InParts and OutParts, in bytes and padded to the group's capacity. If s is nil, it takes them from the call.
func (w *Work) setParts(s *split) (err error) {
	o, in, out := &w.op, false, false
	switch o.Kind {
	case collectives.AllGather, collectives.Gather:
		out = true
	case collectives.AllToAll:
		in, out = true, true
	case collectives.ReduceScatter, collectives.Scatter:
		in = true
	default:
		return nil
	}
	if s == nil {
		s = &split{o.InParts, o.OutParts, 1, w.d.numRanks()}
	}
	given, taken := o.Bytes()
	if in {
		each := given / s.size
		if o.Kind == collectives.Scatter {
			each = taken
		}
		o.InParts, err = w.d.partBytes(&w.parts[0], s, o.Kind, s.in, each)
		if err != nil {
			return err
		}
	}
	if out {
		each := given
		if o.Kind == collectives.AllToAll {
			each = taken / s.size
		}
		o.OutParts, err = w.d.partBytes(&w.parts[1], s, o.Kind, s.out, each)
	}
	return err
}

// partBytes converts counts to bytes for each rank up to the group's capacity. If counts is nil, every rank gets each bytes.
func (g *groupCore) partBytes(scratch *[]int, s *split, k collectives.Kind, counts []int, each int) ([]int, error) {
	if counts != nil && len(counts) == len(g.worldRanks) && s.unit == 1 {
		return counts, nil
	}
	if counts != nil && len(counts) != s.size {
		return nil, &collectives.ErrBadCall{Kind: k, Why: fmt.Sprintf("%d counts given, the group has %d ranks", len(counts), s.size)}
	}
	if len(*scratch) != len(g.worldRanks) {
		*scratch = make([]int, len(g.worldRanks))
	}
	p := *scratch
	clear(p)
	for r := range min(g.numRanks(), len(p)) {
		switch {
		case counts == nil:
			p[r] = each
		case r < len(counts): // a rank that was admitted since the call gets nothing
			p[r] = counts[r] * s.unit
		}
	}
	return p, nil
}

// Start issues an operation without waiting for peers. The buffers and parts are as for Do, and belong to the Work until it has ended.
//
// Any number of operations may be outstanding, but only the first Options.Depth move data. If another goroutine drives the group, Start
// waits for the end of its current step (see [Group]).
//
// If Start returns an error, nothing was issued. The error is a *collectives.ErrBadCall for invalid arguments, and ErrClosed, ErrEvicted
// or ErrNoQuorum if the world has ended. It wraps context.DeadlineExceeded if a Fill or Take callback of another call has blocked the
// group for Options.Timeout. Any other failure of the group is reported by the Work.
func (g *Group) Start(call *collectives.Call) (*Work, error) {
	if err := g.w.beginCall(context.Background()); err != nil {
		return nil, err
	}
	return g.driver.start(call)
}
