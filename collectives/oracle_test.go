package collectives

import (
	"math/rand/v2"
	"slices"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec/naive"
)

// task is a test operation: each rank's input, and a naive oracle for its result.
type task struct {
	kind    Kind
	dt      dtype.DType
	op      dtype.ReduceOp
	n       int // the size in bytes
	root    int
	size    int
	inPlace bool
	uneven  bool
	pieces  bool // the task's buffers are lists of slices
	seed    uint64
}

// cut splits a buffer into slices of whole elements, some of them empty. An input and output in the same memory are split alike, as a
// caller would pass them.
func (k *task) cut(b []byte) (ps [][]byte) {
	r := rand.New(rand.NewPCG(k.seed, 7))
	for es := k.dt.Size(); len(b) > 0 || len(ps) < 2; {
		n := min(len(b), r.IntN(1+len(b)/es/2+r.IntN(4))*es)
		ps, b = append(ps, b[:n:n]), b[n:]
	}
	return ps
}

func (k *task) data(from, to, n int) []byte {
	r := rand.New(rand.NewPCG(k.seed, uint64(from)<<32|uint64(to)))
	b := make([]byte, n)
	naive.Fill(b, k.dt, r.Uint64)
	return b
}

// factor returns a rank's factor for PremulSum.
func (k *task) factor(rank int) float64 { return float64(rank+1) / 3 }

// part returns the size of a part. That is what a rank sends to another (AllToAll), to all (AllGather) or to the root (Gather), or what a
// rank receives (ReduceScatter, Scatter).
func (k *task) part(from, to int) int {
	if !k.uneven {
		return k.n
	}
	es := k.dt.Size()
	switch k.kind {
	case AllGather, Gather:
		to = 0
	case ReduceScatter, Scatter:
		from = 0
	}
	if k.inPlace { // in place, a rank must send as much as it receives; the sizes still differ between pairs of ranks
		return k.n / es * ((from*to + from + to) % 4) / 2 * es
	}
	return k.n / es * ((from*2 + to*3) % 4) / 2 * es
}

func (k *task) call(rank int) *Call {
	c := k.onePiece(rank)
	if !k.pieces || k.kind == Barrier {
		return c
	}
	if k.seed%3 > 0 || k.inPlace {
		c.Ins, c.In = k.cut(c.In), nil
	}
	if k.seed%3 < 2 || k.inPlace {
		c.Outs, c.Out = k.cut(c.Out), nil
	}
	return c
}

func (k *task) onePiece(rank int) *Call {
	c := &Call{Kind: k.kind, DType: k.dt, Root: k.root, Factor: k.factor(rank)}
	out := func(n int) []byte {
		b := make([]byte, n)
		for i := range b {
			b[i] = 0x5a
		}
		return b
	}
	switch k.kind {
	case AllReduce:
		c.Reduce, c.In = k.op, k.data(rank, 0, k.n)
		c.Out = c.In
		if !k.inPlace {
			c.Out = out(k.n)
		}
	case Broadcast:
		c.Out = out(k.n)
		if rank == k.root {
			copy(c.Out, k.data(rank, 0, k.n))
		}
		c.In = c.Out
	case AllGather:
		at, total := 0, 0
		for r := range k.size {
			if r == rank {
				at = total
			}
			c.OutParts = append(c.OutParts, k.part(r, 0))
			total += k.part(r, 0)
		}
		c.Out = out(total)
		c.In = k.data(rank, 0, k.part(rank, 0))
		if k.inPlace {
			copy(c.Out[at:], c.In)
			c.In = c.Out[at : at+len(c.In)]
		}
	case Reduce:
		c.Reduce, c.In = k.op, k.data(rank, 0, k.n)
		if k.inPlace {
			c.Out = c.In
		} else if rank == k.root {
			c.Out = out(k.n)
		}
	case ReduceScatter, Scatter:
		at := 0
		for r := range k.size {
			if r == rank {
				at = len(c.In)
			}
			c.InParts = append(c.InParts, k.part(0, r))
			c.In = append(c.In, k.data(rank, r, k.part(0, r))...)
		}
		if c.Kind == ReduceScatter {
			c.Reduce = k.op
		} else if rank != k.root {
			c.In = nil
		}
		c.Out = out(c.InParts[rank])
		if k.inPlace && c.In != nil {
			c.Out = c.In[at : at+c.InParts[rank]]
		}
	case Gather:
		at, total := 0, 0
		for r := range k.size {
			if r == rank {
				at = total
			}
			c.OutParts = append(c.OutParts, k.part(r, 0))
			total += k.part(r, 0)
		}
		c.In = k.data(rank, 0, k.part(rank, 0))
		if rank == k.root {
			c.Out = out(total)
			if k.inPlace {
				copy(c.Out[at:], c.In)
				c.In = c.Out[at : at+len(c.In)]
			}
		}
	case AllToAll:
		total := 0
		for r := range k.size {
			c.InParts, c.OutParts = append(c.InParts, k.part(rank, r)), append(c.OutParts, k.part(r, rank))
			c.In = append(c.In, k.data(rank, r, k.part(rank, r))...)
			total += k.part(r, rank)
		}
		if k.inPlace && total == len(c.In) {
			c.Out = c.In
		} else {
			c.Out = out(total)
		}
	}
	return c
}

// want returns a rank's expected result for the given contributors. ok is false if the operation must fail.
func (k *task) want(rank int, active []int) (b []byte, ok bool) {
	zero := func(r, n, to int) []byte {
		if slices.Contains(active, r) {
			return k.data(r, to, n)
		}
		return make([]byte, n)
	}
	if rank != k.root && (k.kind == Reduce || k.kind == Gather) {
		return nil, true
	}
	switch k.kind {
	case Broadcast:
		return k.data(k.root, 0, k.n), slices.Contains(active, k.root)
	case Scatter:
		return k.data(k.root, rank, k.part(0, rank)), slices.Contains(active, k.root)
	case AllGather, Gather:
		for r := range k.size {
			b = append(b, zero(r, k.part(r, 0), 0)...)
		}
	case AllToAll:
		for r := range k.size {
			b = append(b, zero(r, k.part(r, rank), rank)...)
		}
	case AllReduce, Reduce, ReduceScatter:
		n, to := k.n, 0
		if k.kind == ReduceScatter {
			n, to = k.part(0, rank), rank
		}
		in := make([][]byte, k.size)
		for _, r := range active {
			in[r] = k.data(r, to, n)
			if k.op == dtype.PremulSum {
				in[r] = naive.Scale(in[r], k.dt, k.factor(r))
			}
		}
		return naive.Reduce(in, k.dt, k.op, len(active)), true
	}
	return b, true
}
