// Package vec reduces buffers of several ranks to one, in the one order of
// summation that makes every algorithm, transport and number of hosts give the
// same bits.
//
// A reduction is the fixed binary tree over rank numbers: ranks 0 and 1, 2 and
// 3, and so on, then pairs of pairs. A rank that is absent is skipped: an inner
// node with one present child takes that child's value. So the tree over an
// aligned block of a power of two ranks is a subtree of the tree over all.
//
//   - f64 is summed and multiplied in f64, other floating point in f32, and rounded
//     once, at the end, to nearest even; e4m3fn has no infinity and saturates. A
//     result that is NaN is the canonical quiet NaN (0x7fc00000, and those of package
//     dtype), because the payload that hardware makes differs. Complex numbers are
//     two of these.
//   - Integers wrap in their own type.
//   - Avg of floating point is the sum divided by the number of contributors, in
//     the type that it was summed in. Avg of integers sums in 64 bits (i64 and u64
//     wrap) and truncates toward zero.
//   - Max of floating point is NaN if any element is, the first in rank order
//     with its payload, and so is Min; +0 is greater than -0.
//   - A bool is true if its byte is not 0, and a result is 0 or 1. Sum, Max and
//     BOr are or, Product, Min and BAnd are and.
//   - PremulSum is Sum: what a rank gives has been through Scale before.
//
// On amd64 kernels in assembly, which the program in _asm writes, do all sums, and Avg, Max, Min, Scale and Convert of floating
// point, i8, u8, i32 and (but for Avg) i64; table_amd64.go lists them. On arm64 those of _neon do Sum, Avg and Convert of f32,
// bf16, f16 and e4m3fn. The code in Go does the rest, and all of it on other machines and with -tags noasm. The bits are the same.
//
// Nothing here allocates. Elements are little-endian, and buffers need not be
// aligned.
package vec

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/dtype"
)

// MaxRanks is the largest number of sources.
const MaxRanks = 1024

// Reduce sets dst to the reduction of srcs. The index in srcs is the rank, nil
// is an absent rank. contributors is what Avg divides by: the number of ranks
// whose data is in srcs.
//
// Every source has the length of dst, a whole number of elements. dst may be
// one of the sources, exactly, and overlaps none otherwise. Anything else is a
// bug of the caller and panics, as is a reduction that dtype.Reducible refuses.
func Reduce(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp, contributors int) {
	planOf(dt, op).reduce(dst, srcs, contributors)
}

func (p *plan) reduce(dst []byte, srcs [][]byte, contributors int) {
	var r reduction // a literal would be copied
	r.plan, r.dst, r.srcs, r.n = p, dst, srcs, contributors
	r.check()
	if r.lo = r.inAsm(); r.lo < len(dst) && (r.lo > 0 || !r.few()) {
		r.run()
	}
}

// copyPiece is the most that one memmove copies: about 5 microseconds.
const copyPiece = 64 << 10

// Copy copies src to dst, which are equally long, in pieces.
func Copy(dst, src []byte) {
	if len(dst) != len(src) {
		panic(fmt.Sprintf("vec: copy %d bytes to %d", len(src), len(dst)))
	}
	// memmove cannot be preempted, and holds up every stop-the-world.
	for len(dst) > copyPiece {
		copy(dst[:copyPiece], src)
		dst, src = dst[copyPiece:], src[copyPiece:]
	}
	copy(dst, src)
}

func (r *reduction) check() {
	if len(r.dst)%r.elem != 0 || len(r.srcs) > MaxRanks || r.n < 1 {
		panic(fmt.Sprintf("vec: %d bytes of elements of %d, from %d ranks, %d contributors", len(r.dst), r.elem, len(r.srcs), r.n))
	}
	present, want := false, r.inSource(len(r.dst))
	for i, s := range r.srcs {
		if s == nil {
			continue
		}
		present = true
		if len(s) != want {
			panic(fmt.Sprintf("vec: rank %d has %d bytes, want %d", i, len(s), want))
		}
	}
	if !present {
		panic("vec: a reduction of no rank")
	}
}
