package pg

import "github.com/serry-project/serry/internal/base/dtype"

// DType is the type of a buffer's elements. Its Size method returns the bytes of one element. Constructors such as F32 and I64 set it.
type DType = dtype.DType

// ReduceOp is the function that combines the ranks' elements.
type ReduceOp = dtype.ReduceOp

// The reductions. They combine the ranks in a fixed tree order. bf16, f16 and f8 are computed in f32 and rounded once. Integers wrap.
//
//	                        floating point   complex   integers   bool
//	Sum                     x                x         x          or
//	Avg                     x                x         x
//	Max, Min                x                          x          or, and
//	Product                 x                          x          and
//	BAnd, BOr, BXor                                    x          x
//	PremulSum               x                x
//
// Avg divides by the number of contributors. Max and Min are NaN if any element is. PremulSum multiplies each rank's input by the Factor
// of its own call before summing. Use Group.Do to set that.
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
