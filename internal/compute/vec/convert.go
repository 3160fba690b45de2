package vec

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/dtype"
)

// conversions holds the plans of Convert, indexed by source type and destination type. A conversion runs as a sum with a single source.
var conversions = func() (all [32][32]*plan) {
	for _, dt := range dtype.All() {
		wide := accType(dt, dtype.Avg)
		if dt == dtype.F32 {
			wide = dtype.F64
		}
		if wide != dt {
			all[dt][wide] = newPlan(dt, wide, wide, dtype.Sum, 1)
			all[wide][dt] = newPlan(wide, wide, dt, dtype.Sum, 1)
		}
	}
	return all
}()

// Convert sets dst[i] = src[i]. It converts between f32 and another floating-point type, or between i64 and a narrower integer type. It
// rounds as Reduce does, NaN becomes canonical, and integers wrap. dst and src must have the same number of elements, and must not overlap.
func Convert(dst []byte, to dtype.DType, src []byte, from dtype.DType) {
	p := conversions[from][to]
	if p == nil {
		panic(fmt.Sprintf("vec: no conversion of %v to %v", from, to))
	}
	if from == dtype.F16 {
		f16.once.Do(makeF16)
	}
	if len(dst) > 0 || len(src) > 0 {
		p.reduce(dst, [][]byte{src}, 1)
	}
}

// e4m3 and e5m2 map each f8 bit pattern to its value.
var e4m3, e5m2 = values(dtype.FromF8E4M3), values(dtype.FromF8E5M2)

func values(from func(uint8) float32) (all [256]float32) {
	for i := range all {
		all[i] = from(uint8(i))
	}
	return all
}

// widenFloat converts a, whose type dt is a floating-point type of 8 or 16 bits, to f32 in db.
func widenFloat(dt dtype.DType, db, a []byte) {
	if dt.Size() == 2 {
		widenHalf(dt, db, a)
		return
	}
	d, value := view[float32](db)[:len(a)], &e4m3
	if dt == dtype.F8E5M2 {
		value = &e5m2
	}
	for i, v := range a {
		d[i] = value[v]
	}
}

// roundFloat rounds the f32 elements of a to dt, a floating-point type of 8 or 16 bits, and stores them in d.
func roundFloat(dt dtype.DType, d, a []byte) {
	switch dt {
	case dtype.F8E4M3:
		for i, v := range view[float32](a)[:len(d)] {
			d[i] = dtype.ToF8E4M3(v)
		}
	case dtype.F8E5M2:
		for i, v := range view[float32](a)[:len(d)] {
			d[i] = dtype.ToF8E5M2(v)
		}
	default:
		roundHalf(dt, d, a)
	}
}
