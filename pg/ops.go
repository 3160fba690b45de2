package pg

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
)

// Operations: each is collective, and every active rank issues it at the same place of its order, with equal dtype and
// lengths (else *GroupFailed with ErrMismatch). Buffers are the caller's again when it returns; on an error the output holds
// nothing that can be used. Errors: see Group.

// Do runs an operation that the named methods do not cover. Its buffers are described in collectives.Call. There InParts and
// OutParts may be nil, for equal parts, or have Size() entries.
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

// Broadcast copies root's buffer to every rank; root is a rank of the group. If it is lost, the others get
// *collectives.ErrSourceLost (Continue) or *RankLost (Raise), alike.
func (g *Group) Broadcast(ctx context.Context, buf Buffer, root int) (Result, error) {
	return g.do(ctx, &collectives.Call{Kind: collectives.Broadcast, DType: buf.DType, Root: root, In: buf.Data, Out: buf.Data})
}

// AllGather collects every rank's in, in rank order, in out of every rank. counts[r] is the number of elements of rank r,
// equal on all ranks; nil: all have len(in). The place of a rank that is not active is zero.
func (g *Group) AllGather(ctx context.Context, out, in Buffer, counts []int) (Result, error) {
	if err := sameType(collectives.AllGather, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.AllGather, DType: in.DType, In: in.Data, Out: out.Data}, nil, counts)
}

// AllToAll gives sendCounts[r] elements of in to rank r and takes recvCounts[r] from it, both in rank order; nil: equal
// parts. What a rank gives must be what the other takes. The place of a rank that is not active is zero.
func (g *Group) AllToAll(ctx context.Context, out, in Buffer, recvCounts, sendCounts []int) (Result, error) {
	if err := sameType(collectives.AllToAll, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.AllToAll, DType: in.DType, In: in.Data, Out: out.Data}, sendCounts, recvCounts)
}

// Reduce reduces the elements of in over the active ranks into out on root, with the bits that AllReduce gives. There out
// has the length and dtype of in and may be the same memory; elsewhere out is not looked at, and in keeps what it holds. If
// root is lost, Result.Active lacks it and nobody has the result.
func (g *Group) Reduce(ctx context.Context, out, in Buffer, op ReduceOp, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Reduce, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.do(ctx, &collectives.Call{Kind: collectives.Reduce, DType: in.DType, Reduce: op, Root: root, In: in.Data, Out: out.Data})
}

// ReduceScatter reduces the elements of in over the active ranks and gives each rank its part of the result in out, with
// the bits that AllReduce gives. counts[r] is the number of elements of the part of rank r, equal on all ranks; nil: equal
// parts. out may be this rank's part of in.
func (g *Group) ReduceScatter(ctx context.Context, out, in Buffer, op ReduceOp, counts []int) (Result, error) {
	if err := sameType(collectives.ReduceScatter, out, in); err != nil {
		return Result{}, err
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.ReduceScatter, DType: in.DType, Reduce: op, In: in.Data, Out: out.Data}, counts, nil)
}

// Gather collects every rank's in, in rank order, in out of root; elsewhere out is not looked at. counts[r] is the number of
// elements of rank r, equal on all ranks; nil: all have len(in). in of root may be its place in out. The place of a rank that
// is not active is zero. If root is lost, Result.Active lacks it and nobody has the result.
func (g *Group) Gather(ctx context.Context, out, in Buffer, counts []int, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Gather, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.Gather, DType: in.DType, Root: root, In: in.Data, Out: out.Data}, nil, counts)
}

// Scatter gives each rank its part of in of root in out; elsewhere in is not looked at. counts[r] is the number of elements
// for rank r, equal on all ranks; nil: all have len(out). out of root may be its part of in. If root is lost, the others get
// *collectives.ErrSourceLost (Continue) or *RankLost (Raise), alike.
func (g *Group) Scatter(ctx context.Context, out, in Buffer, counts []int, root int) (Result, error) {
	if root == g.rank {
		if err := sameType(collectives.Scatter, out, in); err != nil {
			return Result{}, err
		}
	}
	return g.doWithCounts(ctx, &collectives.Call{Kind: collectives.Scatter, DType: out.DType, Root: root, In: in.Data, Out: out.Data}, counts, nil)
}

// parted runs a call whose parts are given in elements.
func (g *Group) doWithCounts(ctx context.Context, call *collectives.Call, in, out []int) (Result, error) {
	res, _, err := g.doSplit(ctx, call, &split{in, out, call.DType.Size(), g.Size()})
	return res, err
}

// split is how the buffers of a call are parted, by rank; nil: equally.
type split struct {
	in, out []int
	unit    int // bytes of what they count
	size    int // of the group, when it was called
}

// part gives a call the parts that its operation needs, for all slots that the group can ever have. s nil: the call has
// them in bytes, or none.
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
		s = &split{o.InParts, o.OutParts, 1, w.g.Size()}
	}
	given, taken := o.Bytes()
	if in {
		each := given / s.size
		if o.Kind == collectives.Scatter {
			each = taken
		}
		o.InParts, err = w.g.partBytes(&w.parts[0], s, o.Kind, s.in, each)
		if err != nil {
			return err
		}
	}
	if out {
		each := given
		if o.Kind == collectives.AllToAll {
			each = taken / s.size
		}
		o.OutParts, err = w.g.partBytes(&w.parts[1], s, o.Kind, s.out, each)
	}
	return err
}

// parts turns counts into bytes for each slot.
func (g *Group) partBytes(scratch *[]int, s *split, k collectives.Kind, counts []int, each int) ([]int, error) {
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
	for r := range min(g.Size(), len(p)) {
		switch {
		case counts == nil:
			p[r] = each
		case r < len(counts): // a rank that has come since gets nothing
			p[r] = counts[r] * s.unit
		}
	}
	return p, nil
}
