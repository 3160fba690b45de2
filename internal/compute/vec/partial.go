package vec

import "github.com/serry-project/serry/internal/base/dtype"

// A reduction can be done in steps, on several hosts. Partial reduces the ranks of a subtree, Merge combines subtrees into a larger one,
// and Finish computes the root. If each partial result is passed at the index of its lowest rank, the result is bit-identical to that of
// Reduce.
//
// srcs is as in Reduce, and each source has as many elements as dst. dst may be one of the sources if their elements have the same size. A
// partial result is an array of the accumulator type, and is the same on every machine.

// PartialSize returns the size in bytes of one element of a partial result. If that equals dt.Size(), ordinary elements can be used as
// partial results without conversion.
func PartialSize(dt dtype.DType, op dtype.ReduceOp) int {
	return planOf(dt, op).merge.elem
}

// Partial reduces elements to a partial result: nothing is rounded to dt or divided.
func Partial(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp) {
	planOf(dt, op).partial.reduce(dst, srcs, 1)
}

// Merge reduces several partial results to one partial result.
func Merge(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp) {
	planOf(dt, op).merge.reduce(dst, srcs, 1)
}

// Finish reduces partial results to the final result, of type dt.
func Finish(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp, contributors int) {
	planOf(dt, op).finish.reduce(dst, srcs, contributors)
}
