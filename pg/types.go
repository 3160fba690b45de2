package pg

import "github.com/serry-project/serry/internal/base/dtype"

// DType is the type of a buffer's elements; Size() is an element's bytes. Buffers get it from F32, I64 and their like.
type DType = dtype.DType

// ReduceOp is how the elements of several ranks become one.
type ReduceOp = dtype.ReduceOp

// The reductions, made in the fixed tree order of the ranks; bf16, f16 and f8 in f32, rounded once. Integers wrap.
//
//	                        floating point   complex   integers   bool
//	Sum                     x                x         x          or
//	Avg                     x                x         x
//	Max, Min                x                          x          or, and
//	Product                 x                          x          and
//	BAnd, BOr, BXor                                    x          x
//	PremulSum               x                x
//
// Avg divides by the number of contributors. Max and Min are NaN if any element is. PremulSum is the sum of what each rank
// gives times the Factor of its own call, for which there is Do.
const (
	Sum       = dtype.Sum
	Avg       = dtype.Avg
	Max       = dtype.Max
	Min       = dtype.Min
	Product   = dtype.Product
	BAnd      = dtype.BAnd
	BOr       = dtype.BOr
	BXor      = dtype.BXor
	PremulSum = dtype.PremulSum
)
