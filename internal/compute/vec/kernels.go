package vec

import (
	"math"

	"github.com/serry-project/serry/internal/base/dtype"
)

// These kernels take their arrays as byte slices, which have equal lengths unless a comment says otherwise. The destination d may be
// exactly one of the inputs. The hot kernels process arrays of four elements and then the remainder, which lets the compiler drop the
// bounds checks.

// pair sets d[i] = a[i] op b[i]. dt is the accumulator type.
func pair(dt dtype.DType, op dtype.ReduceOp, d, a, b []byte) {
	switch op {
	case dtype.Sum, dtype.Avg:
		switch dt {
		case dtype.F32:
			add2[float32](d, a, b)
		case dtype.F64:
			add2[float64](d, a, b)
		case dtype.U8, dtype.U16:
			lanes(d, a, b, dt, op)
		case dtype.U32:
			add2[uint32](d, a, b)
		case dtype.I64, dtype.U64:
			add2[uint64](d, a, b)
		}
	case dtype.Product:
		switch dt {
		case dtype.F32:
			mul2[float32](d, a, b)
		case dtype.F64:
			mul2[float64](d, a, b)
		case dtype.U8:
			mul2[uint8](d, a, b)
		case dtype.U16:
			mul2[uint16](d, a, b)
		case dtype.U32:
			mul2[uint32](d, a, b)
		case dtype.U64:
			mul2[uint64](d, a, b)
		}
	case dtype.Max, dtype.Min:
		switch dt {
		case dtype.F32:
			pick2[float32](d, a, b, op)
		case dtype.F64:
			pick2[float64](d, a, b, op)
		case dtype.I32:
			pick2[int32](d, a, b, op)
		case dtype.U32:
			pick2[uint32](d, a, b, op)
		case dtype.I64:
			pick2[int64](d, a, b, op)
		case dtype.U64:
			pick2[uint64](d, a, b, op)
		default:
			lanes(d, a, b, dt, op)
		}
	default:
		lanes(d, a, b, dt, op)
	}
}

// rest returns the elements of b that remain after the last whole group of 4.
func rest[T number](b []byte) []T {
	v := view[T](b)
	return v[len(v)&^3:]
}

func add2[T number](db, ab, bb []byte) {
	d, a, b := view[[4]T](db), view[[4]T](ab), view[[4]T](bb)
	a, b = a[:len(d)], b[:len(d)]
	for i := range d {
		o, x, y := &d[i], &a[i], &b[i]
		o[0] = x[0] + y[0]
		o[1] = x[1] + y[1]
		o[2] = x[2] + y[2]
		o[3] = x[3] + y[3]
	}
	p, q, r := rest[T](db), rest[T](ab), rest[T](bb)
	for i := range r {
		p[i] = q[i] + r[i]
	}
}

// sum2 is add2 and canonicalizeNaNs fused into one pass, for a sum of exactly two ranks.
func sum2[T float](db, ab, bb []byte) {
	d, a, b := view[[4]T](db), view[[4]T](ab), view[[4]T](bb)
	a, b = a[:len(d)], b[:len(d)]
	nan := quiet[T]()
	for i := range d {
		o, x, y := &d[i], &a[i], &b[i]
		s, t, u, v := x[0]+y[0], x[1]+y[1], x[2]+y[2], x[3]+y[3]
		if s != s {
			s = nan
		}
		if t != t {
			t = nan
		}
		if u != u {
			u = nan
		}
		if v != v {
			v = nan
		}
		o[0], o[1], o[2], o[3] = s, t, u, v
	}
	p, q, r := rest[T](db), rest[T](ab), rest[T](bb)
	for i := range p {
		v := q[i] + r[i]
		if v != v {
			v = nan
		}
		p[i] = v
	}
}

// add4 sets d[i] = (a[i] + b[i]) + (c[i] + e[i]).
func add4[T number](db, ab, bb, cb, eb []byte) {
	d, a, b, c, e := view[[4]T](db), view[[4]T](ab), view[[4]T](bb), view[[4]T](cb), view[[4]T](eb)
	a, b, c, e = a[:len(d)], b[:len(d)], c[:len(d)], e[:len(d)]
	for i := range d {
		o, x, y, z, w := &d[i], &a[i], &b[i], &c[i], &e[i]
		o[0] = (x[0] + y[0]) + (z[0] + w[0])
		o[1] = (x[1] + y[1]) + (z[1] + w[1])
		o[2] = (x[2] + y[2]) + (z[2] + w[2])
		o[3] = (x[3] + y[3]) + (z[3] + w[3])
	}
	p, q, r, s, t := rest[T](db), rest[T](ab), rest[T](bb), rest[T](cb), rest[T](eb)
	for i := range p {
		p[i] = (q[i] + r[i]) + (s[i] + t[i])
	}
}

func mul2[T number](db, ab, bb []byte) {
	d, a, b := view[[4]T](db), view[[4]T](ab), view[[4]T](bb)
	a, b = a[:len(d)], b[:len(d)]
	for i := range d {
		o, x, y := &d[i], &a[i], &b[i]
		o[0] = x[0] * y[0]
		o[1] = x[1] * y[1]
		o[2] = x[2] * y[2]
		o[3] = x[3] * y[3]
	}
	p, q, r := rest[T](db), rest[T](ab), rest[T](bb)
	for i := range r {
		p[i] = q[i] * r[i]
	}
}

// pick2 sets d[i] to the maximum or the minimum of a[i] and b[i]. If either is NaN, it takes the first NaN.
func pick2[T number](db, ab, bb []byte, op dtype.ReduceOp) {
	d, a, b := view[T](db), view[T](ab), view[T](bb)
	a, b = a[:len(d)], b[:len(d)]
	if op == dtype.Max {
		for i := range d {
			d[i] = first(max(a[i], b[i]), a[i], b[i])
		}
		return
	}
	for i := range d {
		d[i] = first(min(a[i], b[i]), a[i], b[i])
	}
}

// first returns v, unless v is NaN. It then returns the first of a and b that is NaN, which preserves the payload. Ordinary data never
// takes that branch.
func first[T number](v, a, b T) T {
	if v != v {
		if a != a {
			return a
		}
		return b
	}
	return v
}

// times sets d[i] = a[i] * f.
func times[T float](db, ab []byte, f T) {
	d, a := view[[4]T](db), view[[4]T](ab)
	a = a[:len(d)]
	for i := range d {
		o, x := &d[i], &a[i]
		o[0], o[1], o[2], o[3] = x[0]*f, x[1]*f, x[2]*f, x[3]*f
	}
	p, q := rest[T](db), rest[T](ab)
	for i := range p {
		p[i] = q[i] * f
	}
}

// divide sets d[i] = a[i] / n. If n is a power of two it multiplies by 1/n, which gives the same bits and is several times as fast.
func divide[T float](db, ab []byte, n int) {
	f := T(n)
	if n&(n-1) == 0 {
		times(db, ab, 1/f)
		return
	}
	d, a := view[T](db), view[T](ab)
	a = a[:len(d)]
	for i := range d {
		d[i] = a[i] / f
	}
}

// canonicalizeNaNs replaces each NaN in d with the canonical NaN. It tests 32 bytes at a time with integer arithmetic: adding the constant more to a
// magnitude carries into the sign bit exactly if the magnitude is above that of infinity.
func canonicalizeNaNs(dt dtype.DType, d []byte) {
	top, more := uint64(top32), uint64(ones32*(1<<31-1-0xff<<23))
	if dt == dtype.F64 {
		top, more = 1<<63, 1<<63-1-0x7ff<<52
	}
	w := view[[4]uint64](d)
	for i := range w {
		x := &w[i]
		if ((x[0]&^top+more)|(x[1]&^top+more)|(x[2]&^top+more)|(x[3]&^top+more))&top != 0 {
			canonicalizeEachNaN(dt, d[32*i:32*i+32])
		}
	}
	canonicalizeEachNaN(dt, d[32*len(w):])
}

func canonicalizeEachNaN(dt dtype.DType, d []byte) {
	if dt == dtype.F64 {
		canon(view[float64](d))
	} else {
		canon(view[float32](d))
	}
}

func canon[T float](d []T) {
	for i, v := range d {
		if v != v {
			d[i] = quiet[T]()
		}
	}
}

// quiet returns the canonical NaN.
func quiet[T float]() T { return T(math.Float64frombits(0x7ff8000000000000)) }

// cast sets d[i] = a[i], converted from type S to type D.
func cast[D, S number](db, ab []byte) {
	d, a := view[D](db), view[S](ab)
	a = a[:len(d)]
	for i := range d {
		d[i] = D(a[i])
	}
}

// narrow sets d[i] = a[i] / n, truncated toward zero.
func narrow[D, A integer](db, ab []byte, n int) {
	d, a := view[D](db), view[A](ab)
	a = a[:len(d)]
	for i := range d {
		d[i] = D(a[i] / A(n))
	}
}
