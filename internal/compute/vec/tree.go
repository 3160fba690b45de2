package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

const (
	// treeBytes is the size of the scratch space, which holds one block of intermediate results for each height of the tree. It is small
	// enough for the L1 cache and for the goroutine's stack.
	treeBytes = 8192

	maxLevels = 11 // log2(MaxRanks) + 1

	// smallBytes sets the size of the scratch space for short inputs, where zeroing treeBytes would take longer than the reduction.
	smallBytes = 128
)

// reduction holds the arguments and the progress of one call of Reduce, Partial, Merge, Finish or Convert.
type reduction struct {
	*plan
	dst  []byte
	srcs [][]byte
	n    int // the number of contributors, by which Avg divides
	lo   int // the number of bytes of dst that inAsm has computed
}

// run reduces dst from byte r.lo on. It is the general path in Go, for any number of ranks.
func (r *reduction) run() {
	levels := bits.Len(uint(len(r.srcs)-1)) + 1
	if (len(r.dst)-r.lo)/r.outSize*r.wide*levels <= 8*smallBytes {
		r.small(levels)
		return
	}
	var tmp [treeBytes / 8]uint64
	r.blocks(bytesOf(tmp[:]), levels)
}

func (r *reduction) small(levels int) {
	var tmp [8 * smallBytes / 8]uint64
	r.blocks(bytesOf(tmp[:]), levels)
}

// blocks reduces one block after another. It stores each block only after reading all its sources, so dst may be one of them.
func (r *reduction) blocks(tmp []byte, levels int) {
	room := len(tmp) / levels &^ 7 // the size of one intermediate result in bytes
	block := room / r.wide * r.outSize
	for lo := r.lo; lo < len(r.dst); lo += block {
		hi := min(lo+block, len(r.dst))
		sum := r.tree(tmp, room, r.inSource(lo), r.inSource(hi))
		if r.narrows > 0 && r.op == dtype.Avg && &sum[0] != &tmp[0] { // end divides in place, which must not change a lone source
			sum = tmp[:copy(tmp, sum)]
		}
		if r.needsFinalStep {
			r.end(r.dst[lo:hi], sum)
		} else {
			copy(r.dst[lo:hi], sum)
		}
	}
}

// tree returns the reduction of the source bytes from lo to hi, in the accumulator type. The result is in tmp, or in the source if only one
// is present.
//
// The present ranks are pushed on a stack of values, in order. For each two neighbours on the stack, meet holds the height at which their
// paths to the root join. These heights decrease towards the top: before a rank is pushed, the values that meet lower than it does are
// combined into one. This evaluates the fixed tree with the absent ranks skipped.
func (r *reduction) tree(tmp []byte, room, lo, hi int) []byte {
	var stack [maxLevels][]byte
	var meet [maxLevels]int // meet[i] is the height at which stack[i-1] and stack[i] meet
	n := (hi - lo) / r.size * r.wide
	depth, last := 0, 0
	for rank := 0; rank < len(r.srcs); rank++ {
		if r.srcs[rank] == nil {
			continue
		}
		if depth > 0 {
			h := bits.Len(uint(last ^ rank))
			for ; depth > 1 && meet[depth-1] < h; depth-- {
				d := tmp[(depth-2)*room:][:n]
				pair(r.acc, r.op, d, stack[depth-2], stack[depth-1])
				stack[depth-2] = d
			}
			meet[depth] = h
		}
		stack[depth] = tmp[depth*room:][:n]
		switch r.fused(rank) {
		case 4:
			r.join4(stack[depth], r.srcs[rank][lo:hi], r.srcs[rank+1][lo:hi], r.srcs[rank+2][lo:hi], r.srcs[rank+3][lo:hi])
			rank += 3
		case 2:
			r.join2(stack[depth], r.srcs[rank][lo:hi], r.srcs[rank+1][lo:hi])
			rank++
		default:
			stack[depth] = r.leaf(stack[depth], r.srcs[rank][lo:hi])
		}
		last = rank
		depth++
	}
	for ; depth > 1; depth-- {
		d := tmp[(depth-2)*room:][:n]
		pair(r.acc, r.op, d, stack[depth-2], stack[depth-1])
		stack[depth-2] = d
	}
	return stack[0]
}

// fused returns how many ranks, starting with this one, form a complete subtree that a single kernel can reduce: 4, 2 or 1.
func (r *reduction) fused(rank int) int {
	s := r.srcs[rank:]
	switch {
	case !r.joins2 || rank&1 != 0 || len(s) < 2 || s[1] == nil:
		return 1
	case !r.joins4 || rank&3 != 0 || len(s) < 4 || s[2] == nil || s[3] == nil:
		return 2
	}
	return 4
}

// join2 sets d = a op b. a and b have the source type, and d has the accumulator type.
func (r *reduction) join2(d, a, b []byte) {
	if r.acc == r.dt {
		pair(r.dt, r.op, d, a, b)
	} else {
		addHalf(r.dt, d, a, b)
	}
}

// join4 sets d = (a + b) + (c + e).
func (r *reduction) join4(d, a, b, c, e []byte) {
	switch r.dt {
	case dtype.F32:
		add4[float32](d, a, b, c, e)
	case dtype.F64:
		add4[float64](d, a, b, c, e)
	case dtype.U32:
		add4[uint32](d, a, b, c, e)
	case dtype.I64, dtype.U64:
		add4[uint64](d, a, b, c, e)
	}
}

// leaf returns the source b in the accumulator type. That is b itself if the types are the same, and otherwise a converted copy in own.
func (r *reduction) leaf(own, b []byte) []byte {
	if r.dt == r.acc {
		return b
	}
	switch r.dt {
	case dtype.F32:
		cast[float64, float32](own, b)
	case dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F8E5M2:
		widenFloat(r.dt, own, b)
	case dtype.I8:
		cast[int64, int8](own, b)
	case dtype.U8:
		cast[int64, uint8](own, b)
	case dtype.I16:
		cast[int64, int16](own, b)
	case dtype.U16:
		cast[int64, uint16](own, b)
	case dtype.I32:
		cast[int64, int32](own, b)
	case dtype.U32:
		cast[int64, uint32](own, b)
	}
	return own
}

// end is the final step, which turns the tree's result acc into the output d: it divides for Avg, converts to the output type, and makes
// NaNs and bools canonical. acc may start at the same address as d, because no element is overwritten before it has been read. end may
// modify acc.
func (r *reduction) end(d, acc []byte) {
	n := 1
	if r.op == dtype.Avg {
		n = r.n
	}
	switch r.out {
	case dtype.F32, dtype.F64:
		switch {
		case r.out != r.acc:
			cast[float32, float64](d, acc)
		case n == 1:
			if &d[0] != &acc[0] {
				copy(d, acc)
			}
		case r.out == dtype.F32:
			divide[float32](d, acc, n)
		default:
			divide[float64](d, acc, n)
		}
		canonicalizeNaNs(r.out, d)
	case dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F8E5M2:
		if n > 1 {
			divide[float32](acc, acc, n)
		}
		roundFloat(r.out, d, acc)
	case dtype.I8:
		narrow[int8, int64](d, acc, n)
	case dtype.U8:
		narrow[uint8, int64](d, acc, n)
	case dtype.I16:
		narrow[int16, int64](d, acc, n)
	case dtype.U16:
		narrow[uint16, int64](d, acc, n)
	case dtype.I32:
		narrow[int32, int64](d, acc, n)
	case dtype.U32:
		narrow[uint32, int64](d, acc, n)
	case dtype.I64:
		narrow[int64, int64](d, acc, n)
	case dtype.U64:
		narrow[uint64, uint64](d, acc, n)
	case dtype.Bool:
		lanes(d, acc, acc, dtype.Bool, dtype.BOr)
	}
}
