package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// plan holds the types, sizes and kernels for one combination of element type and operator. Plans are computed at startup and never change.
type plan struct {
	dt      dtype.DType    // the type of the sources, as mapped by equivalentReduction
	op      dtype.ReduceOp // the operator, as mapped by equivalentReduction
	acc     dtype.DType    // the accumulator type, in which the tree is computed
	out     dtype.DType    // the type of the result; it differs from dt only in conversions and partial steps
	size    int            // the size of a dt in bytes
	wide    int            // the size of an acc
	outSize int            // the size of an out
	elem    int            // the size of a result element as the caller sees it; 0 if the reduction is invalid

	joins2         bool // a Go kernel can reduce two sources directly to acc
	joins4         bool // a Go kernel can reduce four sources directly to acc
	needsFinalStep bool // the tree's result needs the final step, reduction.end

	widens, narrows uint8 // log2 of the factor by which an out is wider, or narrower, than a dt

	asm                        kernel // reduces up to 8 ranks from dt to out
	asmLeaf, asmInner, asmRoot kernel // for more than 8 ranks: from dt to acc, from acc to acc, and from acc to out
	asmScale, asmAddScaled     kernel

	partial, merge, finish *plan // the plans of Partial, Merge and Finish
}

// plans holds the plan of each valid reduction, indexed by type and operator.
var plans = func() (all [32][16]plan) {
	for _, dt := range dtype.All() {
		for _, op := range dtype.Ops() {
			if dtype.Reducible(dt, op) == nil {
				all[dt][op] = makePlan(dt, op)
			}
		}
	}
	return all
}()

func planOf(dt dtype.DType, op dtype.ReduceOp) *plan {
	p := &plans[dt&31][op&15]
	if p.elem == 0 || dt > 31 || op > 15 {
		panic("vec: " + dtype.Reducible(dt, op).Error())
	}
	if p.dt == dtype.F16 && p.acc == dtype.F32 {
		f16.once.Do(makeF16)
	}
	return p
}

func makePlan(dt dtype.DType, op dtype.ReduceOp) plan {
	t, op := equivalentReduction(dt, op)
	acc, parts := accType(t, op), dt.Size()/t.Size()
	p := *newPlan(t, acc, t, op, parts)
	if op == dtype.Sum {
		p.asmScale, p.asmAddScaled = kernelOf(t, t, opScale), kernelOf(t, acc, opAddScaled)
	}
	p.finish = newPlan(acc, acc, t, op, parts)
	if op == dtype.Avg {
		op = dtype.Sum
	}
	plain, _ := equivalentReduction(acc, op)
	p.merge = newPlan(plain, plain, plain, op, parts)
	p.partial = p.merge
	if t != acc {
		p.partial = newPlan(t, acc, acc, op, parts)
	}
	return p
}

// newPlan returns the plan that reduces dt to out through acc. parts is the number of values in an element: 2 for complex numbers, else 1.
func newPlan(dt, acc, out dtype.DType, op dtype.ReduceOp, parts int) *plan {
	p := &plan{dt: dt, op: op, acc: acc, out: out, size: dt.Size(), wide: acc.Size(), outSize: out.Size(), elem: parts * out.Size()}
	sum, same := p.op == dtype.Sum || p.op == dtype.Avg, p.acc == p.dt
	p.joins2 = same || p.acc == dtype.F32 && p.size == 2 && sum
	p.joins4 = same && sum && p.size >= 4
	// Bools always need the final step, because a single source may have any nonzero byte for true.
	p.needsFinalStep = out != acc || p.op == dtype.Avg || p.dt == dtype.Bool || p.acc.Float() && p.op != dtype.Max && p.op != dtype.Min
	longer := bits.Len(uint(p.outSize)) - bits.Len(uint(p.size))
	p.widens, p.narrows = uint8(max(longer, 0)), uint8(max(-longer, 0))
	p.asm = kernelOf(dt, out, op)
	if sum {
		op = dtype.Sum
	}
	plain, _ := equivalentReduction(acc, op)
	p.asmInner = kernelOf(plain, plain, op)
	p.asmLeaf, p.asmRoot = p.asmInner, p.asmInner
	if dt != acc {
		p.asmLeaf = kernelOf(dt, acc, op)
	}
	if out != acc {
		p.asmRoot = kernelOf(acc, out, op)
	}
	return p
}

// equivalentReduction maps a type and an operator to an equivalent pair, so that fewer kernels are needed. A complex number becomes two real ones,
// wrapping and bitwise operators use unsigned integers, and all operators on bool become bitwise.
func equivalentReduction(dt dtype.DType, op dtype.ReduceOp) (dtype.DType, dtype.ReduceOp) {
	if op == dtype.PremulSum {
		op = dtype.Sum
	}
	switch dt {
	case dtype.C64:
		return dtype.F32, op
	case dtype.C128:
		return dtype.F64, op
	case dtype.Bool:
		switch op {
		case dtype.Sum, dtype.Max:
			op = dtype.BOr
		case dtype.Product, dtype.Min:
			op = dtype.BAnd
		}
		return dt, op
	}
	if op != dtype.Avg && op != dtype.Max && op != dtype.Min {
		switch dt {
		case dtype.I8:
			dt = dtype.U8
		case dtype.I16:
			dt = dtype.U16
		case dtype.I32:
			dt = dtype.U32
		case dtype.I64:
			dt = dtype.U64
		}
	}
	return dt, op
}

// accType returns the accumulator type, in which the tree is computed. Integers are averaged in I64, except for U64, which does not fit.
func accType(dt dtype.DType, op dtype.ReduceOp) dtype.DType {
	switch {
	case op == dtype.Avg && dt.Integer() && dt != dtype.U64:
		return dtype.I64
	case dt.Float() && dt.Size() < 4 && op != dtype.Max && op != dtype.Min:
		return dtype.F32
	}
	return dt
}

// inSource returns the number of source bytes that correspond to n bytes of the result.
func (p *plan) inSource(n int) int { return n >> p.widens << p.narrows }
