// Package dtype names the element types and the reductions of operations, and says which combinations are valid. Their numbers are sent in
// frames and slot headers, so they never change.
package dtype

import (
	"fmt"
	"math"
)

// DType is the type of the elements of a buffer. The zero value is invalid.
type DType uint8

// The element types. Floating point has 1 to 15, integers and bool have 16 and up.
const (
	F32    DType = 1
	BF16   DType = 2
	F16    DType = 3
	F64    DType = 4
	F8E4M3 DType = 5 // e4m3fn: no infinity, results saturate at 448
	F8E5M2 DType = 6
	C64    DType = 7 // real and imaginary part, f32 each
	C128   DType = 8 // real and imaginary part, f64 each
	I32    DType = 16
	I64    DType = 17
	U8     DType = 18
	I8     DType = 19
	I16    DType = 20
	U16    DType = 21
	U32    DType = 22
	U64    DType = 23
	Bool   DType = 24 // a byte: anything but 0 is true, and results are 0 or 1
)

// ReduceOp is how the elements of several ranks are combined. The zero value is invalid.
type ReduceOp uint8

// The reductions. Reducible says which types each one supports.
const (
	Sum       ReduceOp = 1 // for bool: or
	Avg       ReduceOp = 2 // Sum divided by the number of contributors
	Max       ReduceOp = 3 // for bool: or
	Min       ReduceOp = 4 // for bool: and
	Product   ReduceOp = 5 // for bool: and
	BAnd      ReduceOp = 6 // bitwise
	BOr       ReduceOp = 7
	BXor      ReduceOp = 8
	PremulSum ReduceOp = 9 // the sum of each rank's input times that rank's factor
)

// class is a family of types that support the same reductions.
type class uint8

const (
	none class = iota
	float
	complexes
	signed
	unsigned
	boolean
)

// info describes one element type.
type info struct {
	size int
	class
	name string
}

// types is indexed by DType. Unused numbers have the class none.
var types = [...]info{
	F32:    {4, float, "f32"},
	BF16:   {2, float, "bf16"},
	F16:    {2, float, "f16"},
	F64:    {8, float, "f64"},
	F8E4M3: {1, float, "f8e4m3fn"},
	F8E5M2: {1, float, "f8e5m2"},
	C64:    {8, complexes, "c64"},
	C128:   {16, complexes, "c128"},
	I32:    {4, signed, "i32"},
	I64:    {8, signed, "i64"},
	U8:     {1, unsigned, "u8"},
	I8:     {1, signed, "i8"},
	I16:    {2, signed, "i16"},
	U16:    {2, unsigned, "u16"},
	U32:    {4, unsigned, "u32"},
	U64:    {8, unsigned, "u64"},
	Bool:   {1, boolean, "bool"},
}

var ops = [...]string{Sum: "sum", Avg: "avg", Max: "max", Min: "min", Product: "product", BAnd: "band", BOr: "bor", BXor: "bxor",
	PremulSum: "premul_sum"}

// All lists the element types.
func All() (all []DType) {
	for d := range types {
		if DType(d).Valid() {
			all = append(all, DType(d))
		}
	}
	return all
}

// Ops lists the reductions.
func Ops() (all []ReduceOp) {
	for o := Sum; o.Valid(); o++ {
		all = append(all, o)
	}
	return all
}

func (d DType) info() *info {
	if int(d) < len(types) {
		return &types[d]
	}
	return &types[0]
}

// Size is the number of bytes of one element, 0 for an unknown type.
func (d DType) Size() int { return d.info().size }

// Valid says whether this build knows the type.
func (d DType) Valid() bool { return d.info().class != none }

// Float reports whether it is a real floating-point type. Complex types are not.
func (d DType) Float() bool { return d.info().class == float }

// Complex says whether an element is a real and an imaginary part.
func (d DType) Complex() bool { return d.info().class == complexes }

// Integer reports whether it is a signed or unsigned integer type. Bool is not.
func (d DType) Integer() bool { return d.info().class == signed || d.info().class == unsigned }

// String is the short name, such as "bf16".
func (d DType) String() string {
	if d.Valid() {
		return types[d].name
	}
	return fmt.Sprintf("dtype(%d)", uint8(d))
}

// Valid says whether this build knows the reduction.
func (o ReduceOp) Valid() bool { return o >= Sum && int(o) < len(ops) }

// String is the name, such as "sum".
func (o ReduceOp) String() string {
	if o.Valid() {
		return ops[o]
	}
	return fmt.Sprintf("reduceop(%d)", uint8(o))
}

// reducible has a bit for each reduction that a class has.
var reducible = [...]uint16{
	float:     1<<Sum | 1<<Avg | 1<<Max | 1<<Min | 1<<Product | 1<<PremulSum,
	complexes: 1<<Sum | 1<<Avg | 1<<PremulSum,
	signed:    1<<Sum | 1<<Avg | 1<<Max | 1<<Min | 1<<Product | 1<<BAnd | 1<<BOr | 1<<BXor,
	unsigned:  1<<Sum | 1<<Avg | 1<<Max | 1<<Min | 1<<Product | 1<<BAnd | 1<<BOr | 1<<BXor,
	boolean:   1<<Sum | 1<<Max | 1<<Min | 1<<Product | 1<<BAnd | 1<<BOr | 1<<BXor,
}

// Reducible returns an error unless elements of type d support the reduction o. No other code decides that.
func Reducible(d DType, o ReduceOp) error {
	if reducible[d.info().class]>>o&1 != 0 {
		return nil
	}
	return refuse(d, o)
}

func refuse(d DType, o ReduceOp) error {
	why := ""
	switch c := d.info().class; {
	case c == none:
		why = "unknown dtype"
	case !o.Valid():
		why = "unknown reduction"
	case o == Avg:
		why = "a bool has no average: convert it to a number"
	case o == PremulSum:
		why = "only floating point and complex numbers are multiplied with a factor"
	case c == complexes:
		why = "complex numbers have sum, avg and premul_sum"
	default:
		why = "only integers and bool have bitwise reductions"
	}
	return fmt.Errorf("%v of %v: %s", o, d, why)
}

// Factor returns an error unless f is a valid factor for a PremulSum of type d. It must be finite in the accumulator's type, which is f64
// for f64 and c128, and f32 otherwise.
func Factor(d DType, f float64) error {
	in := F32
	if d == F64 || d == C128 {
		in = F64
	} else {
		f = float64(float32(f))
	}
	if math.IsInf(f, 0) || f != f {
		return fmt.Errorf("%v of %v: the factor is not finite in %v", PremulSum, d, in)
	}
	return nil
}
