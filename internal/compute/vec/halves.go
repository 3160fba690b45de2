package vec

import (
	"math"
	"sync"

	"github.com/serry-project/serry/internal/base/dtype"
)

// The 16-bit floating-point types are summed and multiplied in f32. The kernels in this file convert between them and f32. They process a
// 64-bit word of elements at a time, and the remainder one by one.

// f16 maps each f16 bit pattern to its value. A lookup is twice as fast as any arithmetic conversion in Go, and typical data touches only
// 64 KiB of the table.
var f16 struct {
	once  sync.Once
	value [1 << 16]float32
}

func makeF16() {
	for i := range f16.value {
		f16.value[i] = dtype.FromF16(uint16(i))
	}
}

func quadF16(x uint64) (a, b, c, d float32) {
	return f16.value[uint16(x)], f16.value[uint16(x>>16)], f16.value[uint16(x>>32)], f16.value[x>>48]
}

func quadBF16(x uint64) (a, b, c, d float32) {
	lo, hi := uint32(x), uint32(x>>32)
	return math.Float32frombits(lo << 16), math.Float32frombits(lo & 0xffff0000),
		math.Float32frombits(hi << 16), math.Float32frombits(hi & 0xffff0000)
}

// half converts one f16 or bf16 element to f32.
func half(dt dtype.DType, v uint16) float32 {
	if dt == dtype.F16 {
		return f16.value[v]
	}
	return dtype.FromBF16(v)
}

// widenHalf sets d[i] = a[i], where a has the 16-bit type dt and d is f32.
func widenHalf(dt dtype.DType, db, ab []byte) {
	d, a := view[[4]float32](db), view[uint64](ab)
	a = a[:len(d)]
	if dt == dtype.F16 {
		for i, x := range a {
			d[i][0], d[i][1], d[i][2], d[i][3] = quadF16(x)
		}
	} else {
		for i, x := range a {
			d[i][0], d[i][1], d[i][2], d[i][3] = quadBF16(x)
		}
	}
	rest := view[float32](db)
	for i := 4 * len(d); i < len(rest); i++ {
		rest[i] = half(dt, view[uint16](ab)[i])
	}
}

// addHalf sets d[i] = a[i] + b[i], where a and b have the 16-bit type dt and d is f32.
func addHalf(dt dtype.DType, db, ab, bb []byte) {
	d, a, b := view[[4]float32](db), view[uint64](ab), view[uint64](bb)
	a, b = a[:len(d)], b[:len(d)]
	if dt == dtype.F16 {
		for i := range d {
			a0, a1, a2, a3 := quadF16(a[i])
			b0, b1, b2, b3 := quadF16(b[i])
			d[i][0], d[i][1], d[i][2], d[i][3] = a0+b0, a1+b1, a2+b2, a3+b3
		}
	} else {
		for i := range d {
			a0, a1, a2, a3 := quadBF16(a[i])
			b0, b1, b2, b3 := quadBF16(b[i])
			d[i][0], d[i][1], d[i][2], d[i][3] = a0+b0, a1+b1, a2+b2, a3+b3
		}
	}
	rest := view[float32](db)
	for i := 4 * len(d); i < len(rest); i++ {
		rest[i] = half(dt, view[uint16](ab)[i]) + half(dt, view[uint16](bb)[i])
	}
}

const (
	ones32 = 1<<32 | 1
	top32  = ones32 << 31
)

// roundHalf rounds the f32 elements of a to the 16-bit type dt, to nearest even, and stores them in d. NaN becomes canonical. d may start
// at the same address as a.
func roundHalf(dt dtype.DType, db, ab []byte) {
	d, a := view[uint32](db), view[uint64](ab)
	a = a[:len(d)]
	if dt == dtype.F16 {
		roundF16(d, a)
	} else {
		roundBF16(d, a)
	}
	if i := 2 * len(d); i < len(db)/2 {
		v := view[float32](ab)[i]
		if dt == dtype.F16 {
			view[uint16](db)[i] = dtype.ToF16(v)
		} else {
			view[uint16](db)[i] = dtype.ToBF16(v)
		}
	}
}

// roundBF16 rounds two f32 values per word to bf16. It adds half a unit in the last place, or just under half if the truncated result is
// even, and then truncates. Only a NaN could carry into the other value, so NaNs take a slow path.
func roundBF16(d []uint32, a []uint64) {
	for i, x := range a {
		if (x&^top32+ones32*(0x7fffffff-0x7f800000))&top32 != 0 {
			lo, hi := math.Float32frombits(uint32(x)), math.Float32frombits(uint32(x>>32))
			d[i] = uint32(dtype.ToBF16(lo)) | uint32(dtype.ToBF16(hi))<<16
			continue
		}
		x += ones32*0x7fff + x>>16&ones32
		d[i] = uint32(x>>16&0xffff | x>>32&0xffff0000)
	}
}

// roundF16 rounds two f32 values per word to f16, in the same way as roundBF16. The fast path needs both results to be normal f16 numbers.
// The exponent biases of f32 and f16 differ by 112.
func roundF16(d []uint32, a []uint64) {
	const least, beyond = 113 << 23, 143<<23 - 1<<12
	for i, x := range a {
		p := x &^ top32
		if ((p-ones32*least)|(p+ones32*(1<<31-beyond)))&top32 != 0 {
			lo, hi := math.Float32frombits(uint32(x)), math.Float32frombits(uint32(x>>32))
			d[i] = uint32(dtype.ToF16(lo)) | uint32(dtype.ToF16(hi))<<16
			continue
		}
		p = (p-ones32*(112<<23-0xfff)+p>>13&ones32)>>13&(ones32*0x7fff) | x>>16&(ones32*0x8000)
		d[i] = uint32(p | p>>16)
	}
}
