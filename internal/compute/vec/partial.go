package vec

import "github.com/serry-project/serry/internal/base/dtype"

// A reduction may be made in steps, on several hosts: Partial of the ranks of a subtree, Merge of subtrees to a larger one, and
// Finish at the root. With each partial result at the index of its lowest rank, the bits are those of Reduce.
//
// srcs are as in Reduce, with as many elements as dst; dst may be one of them where its elements are as large. A partial result
// is an array of the type that the tree is made in, the same on every machine.

// PartialSize is the bytes of an element of a partial result. Where that is dt.Size(), elements are partial results as they are.
func PartialSize(dt dtype.DType, op dtype.ReduceOp) int {
	return planOf(dt, op).merge.elem
}

// Partial reduces elements to a partial result: nothing is rounded to dt or divided.
func Partial(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp) {
	planOf(dt, op).partial.reduce(dst, srcs, 1)
}

// Merge reduces partial results to one.
func Merge(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp) {
	planOf(dt, op).merge.reduce(dst, srcs, 1)
}

// Finish reduces partial results to elements.
func Finish(dst []byte, srcs [][]byte, dt dtype.DType, op dtype.ReduceOp, contributors int) {
	planOf(dt, op).finish.reduce(dst, srcs, contributors)
}
