package kernel

import (
	"math"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec"
)

// AddScaled adds float32(x[i]*factor) to acc[i].
func AddScaled(acc, x []float32, factor float32) {
	vec.AddScaled(asBytes(acc), asBytes(x), dtype.F32, factor)
}

// RMSNorm sets y to x scaled to a root mean square of one, times the gain. x and y may be the same slice.
func RMSNorm(y, x, gain []float32, eps float64) {
	var ss float64
	for _, v := range x {
		ss += float64(v) * float64(v) // exact in float64, so fusing changes nothing
	}
	scale := float32(1 / math.Sqrt(ss/float64(len(x))+eps))
	y, gain = y[:len(x)], gain[:len(x)]
	for i := scaleVector(y, x, gain, scale); i < len(x); i++ {
		y[i] = float32(x[i]*scale) * gain[i]
	}
}

// ReLUSquare replaces each value by its square if it is positive, and by zero otherwise.
func ReLUSquare(x []float32) {
	for i, v := range x {
		v = max(v, 0)
		x[i] = v * v
	}
}

// SwiGLU sets y[i] to silu(gate[i]) * up[i]. y must not overlap the inputs.
func SwiGLU(y, gate, up []float32) {
	gate, up = gate[:len(y)], up[:len(y)]
	exp(y, gate, -1, 0)
	for i := gateVector(y, gate, up); i < len(y); i++ {
		y[i] = gate[i] / (1 + y[i]) * up[i]
	}
}

// Softmax replaces s by the numerators of softmax(s*scale): exp(s*scale - max(s)*scale). scale must be positive.
func Softmax(s []float32, scale float32) {
	top, done := maxVector(s)
	for _, v := range s[done:] {
		if v > top {
			top = v
		}
	}
	exp(s, s, scale, float32(top*scale))
}

// SumRows sets sums[r] to the sum, in order, of the n values from x[r*stride].
func SumRows(sums, x []float32, stride, n int) {
	last := len(sums) - 1
	for r := 0; r <= last; r += 4 { // four sums at once hide the latency of an addition; a short group repeats the last row
		r1, r2, r3 := min(r+1, last), min(r+2, last), min(r+3, last)
		x1, x2, x3 := x[r1*stride:][:n], x[r2*stride:][:n], x[r3*stride:][:n]
		var s0, s1, s2, s3 float32
		for i, v := range x[r*stride:][:n] {
			s0, s1, s2, s3 = s0+v, s1+x1[i], s2+x2[i], s3+x3[i]
		}
		sums[r], sums[r1], sums[r2], sums[r3] = s0, s1, s2, s3
	}
}

// exp sets y[i] to exp32(x[i]*scale - shift).
func exp(y, x []float32, scale, shift float32) {
	for i := expVector(y, x, scale, shift); i < len(y); i++ {
		y[i] = exp32(float32(x[i]*scale) - shift)
	}
}

// exp32 returns e**x, computed in float64 with separate operations (math.Exp
// picks instructions by processor) and rounded once. The relative error before
// rounding is below 1e-12.
func exp32(x float32) float32 {
	switch {
	case x != x:
		return x
	case x < -104:
		return 0
	case x > 89:
		return float32(math.Inf(1))
	}
	const (
		log2e = 1.44269504088896338700e+00
		ln2hi = 6.93147180369123816490e-01
		ln2lo = 1.90821492927058770002e-10
	)
	f := float64(x)
	k := int64(float64(f*log2e)+1024.5) - 1024 // rounds to nearest: the offset makes the sum positive, so the conversion rounds down
	r := f - float64(float64(k)*ln2hi)
	r -= float64(float64(k) * ln2lo)
	p := 1.0 / 3628800
	p = float64(p*r) + 1.0/362880
	p = float64(p*r) + 1.0/40320
	p = float64(p*r) + 1.0/5040
	p = float64(p*r) + 1.0/720
	p = float64(p*r) + 1.0/120
	p = float64(p*r) + 1.0/24
	p = float64(p*r) + 1.0/6
	p = float64(p*r) + 1.0/2
	p = float64(p*r) + 1
	p = float64(p*r) + 1
	return float32(p * math.Float64frombits(uint64(1023+k)<<52))
}
