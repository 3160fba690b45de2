package vec

import (
	"math"
	"sync"

	"github.com/serry-project/serry/internal/base/dtype"
)

// Floating point of 16 bits is summed and multiplied in f32. These kernels take
// four elements as a word, and the rest one by one; d, or what is rounded, is f32.

// f16 is the value of each f16. To look it up is twice as fast as any arithmetic
// here; of ordinary data it needs 64 KiB.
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

// half is one element.
func half(dt dtype.DType, v uint16) float32 {
	if dt == dtype.F16 {
		return f16.value[v]
	}
	return dtype.FromBF16(v)
}

// widenHalf is d[i] = a[i].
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

// addHalf is d[i] = a[i] + b[i].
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

// roundHalf is d[i] = a[i], rounded to nearest, ties to even, and NaN made
// canonical. d may begin where a does.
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

// roundBF16 takes two at once: half a unit is added, or a bit less if the result is
// even without it. Only a NaN could carry into the other.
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

// roundF16 does the same where both are normal numbers of f16; their exponents
// differ by 112.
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
