package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// plan is how elements of a type are reduced.
type plan struct {
	dt      dtype.DType    // of the sources, as the kernels know it: there are fewer than types of elements
	op      dtype.ReduceOp // likewise
	acc     dtype.DType    // that the tree is made in
	out     dtype.DType    // of the result: dt, but in a step of a reduction
	size    int            // bytes of a dt
	wide    int            // bytes of an acc
	outSize int            // bytes of an out
	elem    int            // bytes of an element of the result as the caller sees it; 0: there is no such reduction

	joins2 bool // two sources have a kernel that makes one acc of them
	joins4 bool // so have four
	ends   bool // the tree's result is not yet what is stored

	widens, narrows uint8 // log2 of how much longer, or shorter, an out is than a dt

	asm                        kernel // from dt to out
	asmLeaf, asmInner, asmRoot kernel // with it, for more than 8 ranks: dt to acc, acc to acc, acc to out
	asmScale, asmAddScaled     kernel

	partial, merge, finish *plan // its steps
}

// plans is indexed by type and reduction.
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
	t, op := simpler(dt, op)
	acc, parts := accType(t, op), dt.Size()/t.Size()
	p := *newPlan(t, acc, t, op, parts)
	if op == dtype.Sum {
		p.asmScale, p.asmAddScaled = kernelOf(t, t, opScale), kernelOf(t, acc, opAddScaled)
	}
	p.finish = newPlan(acc, acc, t, op, parts)
	if op == dtype.Avg {
		op = dtype.Sum
	}
	plain, _ := simpler(acc, op)
	p.merge = newPlan(plain, plain, plain, op, parts)
	if p.partial = p.merge; t != acc {
		p.partial = newPlan(t, acc, acc, op, parts)
	}
	return p
}

// newPlan is for elements of so many parts: complex numbers have two.
func newPlan(dt, acc, out dtype.DType, op dtype.ReduceOp, parts int) *plan {
	p := &plan{dt: dt, op: op, acc: acc, out: out, size: dt.Size(), wide: acc.Size(), outSize: out.Size(), elem: parts * out.Size()}
	sum, same := p.op == dtype.Sum || p.op == dtype.Avg, p.acc == p.dt
	p.joins2 = same || p.acc == dtype.F32 && p.size == 2 && sum
	p.joins4 = same && sum && p.size >= 4
	// One bool alone may be any byte.
	p.ends = out != acc || p.op == dtype.Avg || p.dt == dtype.Bool || p.acc.Float() && p.op != dtype.Max && p.op != dtype.Min
	longer := bits.Len(uint(p.outSize)) - bits.Len(uint(p.size))
	p.widens, p.narrows = uint8(max(longer, 0)), uint8(max(-longer, 0))
	p.asm = kernelOf(dt, out, op)
	if sum {
		op = dtype.Sum
	}
	plain, _ := simpler(acc, op)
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

// simpler is the same reduction of fewer types, by fewer operations: complex
// numbers are twice as many real ones, a sum that wraps knows no sign, and all
// that bool has is bitwise.
func simpler(dt dtype.DType, op dtype.ReduceOp) (dtype.DType, dtype.ReduceOp) {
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

// accType is the type that the tree is made in. An average of integers is in I64
// wherever that holds it.
func accType(dt dtype.DType, op dtype.ReduceOp) dtype.DType {
	switch {
	case op == dtype.Avg && dt.Integer() && dt != dtype.U64:
		return dtype.I64
	case dt.Float() && dt.Size() < 4 && op != dtype.Max && op != dtype.Min:
		return dtype.F32
	}
	return dt
}

// inSource is how many bytes of a source make n of the result.
func (p *plan) inSource(n int) int { return n >> p.widens << p.narrows }
