// Package naive is the reference implementation of vec: it reduces one element at a time, in the simplest way. vec's tests and other checks
// of results compare against it. It shares no code with vec, and does not use the conversions of package dtype.
package naive

import (
	"encoding/binary"
	"math"
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

var le = binary.LittleEndian

// Reduce returns the bytes that vec.Reduce must store. A nil source is an absent rank.
func Reduce(srcs [][]byte, dt dtype.DType, op dtype.ReduceOp, contributors int) []byte {
	n := 0
	for _, b := range srcs {
		n = max(n, len(b))
	}
	out, size := make([]byte, n), dt.Size()
	for i := 0; i < n; i += size {
		element(out[i:i+size], srcs, i, dt, op, contributors)
	}
	return out
}

// element reduces the elements that begin at byte i.
func element(out []byte, srcs [][]byte, i int, dt dtype.DType, op dtype.ReduceOp, n int) {
	part := dt
	switch dt {
	case dtype.C64:
		part = dtype.F32
	case dtype.C128:
		part = dtype.F64
	}
	size := part.Size()
	switch {
	case dt.Complex():
		element(out[:size], srcs, i, part, op, n)
		element(out[size:], srcs, i+size, part, op, n)
	case dt == dtype.F64:
		x := tree(srcs, i, getF64, func(a, b float64) float64 { return join(a, b, op) })
		if op == dtype.Avg {
			x /= float64(n)
		}
		if op != dtype.Max && op != dtype.Min {
			x = quiet(x)
		}
		le.PutUint64(out, math.Float64bits(x))
	case dt.Float():
		x := tree(srcs, i, func(b []byte) float32 { return Float(b, dt) }, func(a, b float32) float32 { return join(a, b, op) })
		if op == dtype.Avg {
			x /= float32(n)
		}
		if op != dtype.Max && op != dtype.Min {
			x = quiet(x)
		}
		PutFloat(out, x, dt)
	default:
		x := tree(srcs, i, func(b []byte) uint64 { return readInteger(b, dt) }, func(a, b uint64) uint64 { return integer(a, b, dt, op) })
		switch {
		case dt == dtype.Bool:
			x = truth(x)
		case op == dtype.Avg && unsigned(dt):
			x /= uint64(n)
		case op == dtype.Avg:
			x = uint64(int64(x) / int64(n))
		}
		var b [8]byte
		le.PutUint64(b[:], x)
		copy(out, b[:])
	}
}

// quiet replaces a NaN with the canonical NaN.
func quiet[T float32 | float64](x T) T {
	if x != x {
		return T(math.Float64frombits(0x7ff8 << 48))
	}
	return x
}

func getF64(b []byte) float64 { return math.Float64frombits(le.Uint64(b)) }

// tree reduces the elements at byte i in the fixed tree over the ranks: pairs, pairs of pairs, and so on.
func tree[T any](srcs [][]byte, i int, get func([]byte) T, op func(a, b T) T) T {
	x, _ := subtree(srcs, 0, 1<<bits.Len(uint(len(srcs)-1)), i, get, op)
	return x
}

func subtree[T any](srcs [][]byte, lo, hi, i int, get func([]byte) T, op func(a, b T) T) (x T, ok bool) {
	if lo >= len(srcs) {
		return x, false
	}
	if hi-lo == 1 {
		if srcs[lo] == nil {
			return x, false
		}
		return get(srcs[lo][i:]), true
	}
	a, okA := subtree(srcs, lo, (lo+hi)/2, i, get, op)
	b, okB := subtree(srcs, (lo+hi)/2, hi, i, get, op)
	switch {
	case !okA:
		return b, okB
	case !okB:
		return a, true
	}
	return op(a, b), true
}

func join[T float32 | float64](a, b T, op dtype.ReduceOp) T {
	switch op {
	case dtype.Product:
		return a * b
	case dtype.Max, dtype.Min:
		negative := math.Signbit(float64(a))
		switch {
		case a != a:
			return a
		case b != b:
			return b
		case a == b && negative != (op == dtype.Min): // +0 is greater than -0
			return b
		case a == b || (a > b) == (op == dtype.Max):
			return a
		}
		return b
	}
	return a + b
}

func integer(a, b uint64, dt dtype.DType, op dtype.ReduceOp) uint64 {
	if dt == dtype.Bool {
		a, b = truth(a), truth(b)
	}
	less := int64(a) < int64(b)
	if unsigned(dt) {
		less = a < b
	}
	switch op {
	case dtype.Product:
		return a * b
	case dtype.BAnd:
		return a & b
	case dtype.BOr:
		return a | b
	case dtype.BXor:
		return a ^ b
	case dtype.Max:
		if less {
			return b
		}
		return a
	case dtype.Min:
		if less {
			return a
		}
		return b
	}
	return a + b
}

func truth(x uint64) uint64 {
	if x != 0 {
		return 1
	}
	return 0
}

func unsigned(dt dtype.DType) bool {
	return dt == dtype.U8 || dt == dtype.U16 || dt == dtype.U32 || dt == dtype.U64 || dt == dtype.Bool
}

// readInteger reads an integer and extends it to 64 bits. Truncating at the end gives the same result as wrapping at each step.
func readInteger(b []byte, dt dtype.DType) uint64 {
	switch dt {
	case dtype.I8:
		return uint64(int8(b[0]))
	case dtype.I16:
		return uint64(int16(le.Uint16(b)))
	case dtype.U16:
		return uint64(le.Uint16(b))
	case dtype.I32:
		return uint64(int32(le.Uint32(b)))
	case dtype.U32:
		return uint64(le.Uint32(b))
	case dtype.I64, dtype.U64:
		return le.Uint64(b)
	}
	return uint64(b[0])
}

// Scale returns the bytes that vec.Scale must store: each element times factor.
func Scale(src []byte, dt dtype.DType, factor float64) []byte {
	out := make([]byte, len(src))
	if dt == dtype.F64 || dt == dtype.C128 {
		for i := 0; i < len(src); i += 8 {
			le.PutUint64(out[i:], math.Float64bits(quiet(getF64(src[i:])*factor)))
		}
		return out
	}
	if dt == dtype.C64 {
		dt = dtype.F32
	}
	for i := 0; i < len(src); i += dt.Size() {
		PutFloat(out[i:], quiet(Float(src[i:], dt)*float32(factor)), dt)
	}
	return out
}

// Float returns the first element of b, whose type is f32 or a narrower floating-point type.
func Float(b []byte, dt dtype.DType) float32 {
	switch dt {
	case dtype.F32:
		return math.Float32frombits(le.Uint32(b))
	case dtype.BF16:
		return math.Float32frombits(uint32(le.Uint16(b)) << 16)
	case dtype.F8E5M2:
		return Float([]byte{0, b[0]}, dtype.F16)
	case dtype.F8E4M3:
		sign, e, m := uint32(b[0]>>7)<<31, int(b[0]>>3&15), int(b[0]&7)
		if e == 15 && m == 7 {
			return math.Float32frombits(sign | 0x7fc00000)
		}
		return math.Float32frombits(sign | math.Float32bits(float32(math.Ldexp(float64(8*min(e, 1)+m), max(e, 1)-10))))
	}
	v := uint32(le.Uint16(b))
	sign, e, m := v>>15<<31, int(v>>10&31), v&1023
	switch e {
	case 0:
		return math.Float32frombits(sign | math.Float32bits(float32(math.Ldexp(float64(m), -24))))
	case 31:
		return math.Float32frombits(sign | 255<<23 | m<<13)
	}
	return math.Float32frombits(sign | math.Float32bits(float32(math.Ldexp(float64(1024+m), e-25))))
}

// PutFloat stores x at the beginning of b, rounded to nearest even.
func PutFloat(b []byte, x float32, dt dtype.DType) {
	u := math.Float32bits(x)
	switch {
	case dt == dtype.F32:
		le.PutUint32(b, u)
	case dt == dtype.BF16 && x != x:
		le.PutUint16(b, uint16(u>>16))
	case dt == dtype.BF16:
		le.PutUint16(b, nearest(x, u>>16, 7, 127, 0x1p128))
	case dt == dtype.F8E4M3 && x != x:
		b[0] = byte(u>>24 | 0x7f)
	case dt == dtype.F8E4M3:
		b[0] = byte(u>>31<<7) | byte(nearest(x, 0, 3, 7, 448))
	case dt == dtype.F8E5M2 && x != x:
		b[0] = byte(u>>31<<7 | 0x7c | u>>21&3)
	case dt == dtype.F8E5M2:
		b[0] = byte(u>>31<<7) | byte(nearest(x, 0, 2, 15, 0x1p16))
	case x != x:
		le.PutUint16(b, uint16(u>>16&0x8000|0x7c00|u>>13&0x3ff))
	default:
		le.PutUint16(b, nearest(x, u>>31<<15, 10, 15, 0x1p16))
	}
}

// nearest rounds |x| to nearest even, in a floating-point format with the given number of fraction bits and exponent bias. It returns the
// bits of the result, with the sign from bit 15 of sign. |x| is first limited to most, which is the value at which the format saturates, or
// the value that its infinity's bits would have as a finite number.
func nearest(x float32, sign uint32, fraction, bias int, most float64) uint16 {
	a := min(math.Abs(float64(x)), most)
	e := 1 - bias
	if a > 0 {
		e = max(e, math.Ilogb(a))
	}
	units := math.RoundToEven(math.Ldexp(a, fraction-e))
	return uint16(sign)&0x8000 | uint16((e+bias-1)<<fraction+int(units))
}

// Fill fills b with ordinary elements derived from the random numbers that next returns: floating-point numbers in [-4, 4), integers of any
// value, and bools of 0 or 1.
func Fill(b []byte, dt dtype.DType, next func() uint64) {
	switch dt {
	case dtype.C64:
		dt = dtype.F32
	case dtype.C128:
		dt = dtype.F64
	}
	size := dt.Size()
	for i := 0; i < len(b); i += size {
		x := next()
		switch {
		case dt == dtype.F64:
			x = math.Float64bits(float64(int64(x)) / (1 << 61))
		case dt.Float():
			PutFloat(b[i:], float32(int32(x>>32))/(1<<29), dt)
			continue
		case dt == dtype.Bool:
			x >>= 63
		}
		var w [8]byte
		le.PutUint64(w[:], x)
		copy(b[i:i+size], w[:])
	}
}
