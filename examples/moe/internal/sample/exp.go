package sample

import "math"

// The functions here give the same bits on every machine. math.Exp does not: it chooses instructions by processor. The
// conversions to float64 keep the compiler from fusing a product and a sum.

const (
	log2e = 1.44269504088896338700e+00
	ln2hi = 6.93147180369123816490e-01
	ln2lo = 1.90821492927058770002e-10
)

// exp returns e**x for x <= 0 from its Taylor series, with a relative error below 1e-12. It returns 0 for NaN.
func exp(x float64) float64 {
	if !(x >= -700) {
		return 0
	}
	k := math.Floor(float64(x*log2e) + 0.5)
	r := x - float64(k*ln2hi)
	r -= float64(k * ln2lo)
	p := 1.0
	for n := 13.0; n > 0; n-- {
		p = float64(p*r)/n + 1
	}
	return p * math.Float64frombits(uint64(1023+int64(k))<<52)
}

const tableSize = 256

// powers[i] is 2**(-i/tableSize).
var powers = func() (t [tableSize]float64) {
	for i := range t {
		t[i] = exp(float64(-i) * (math.Ln2 / tableSize))
	}
	return t
}()

// tableExp is a faster exp, for use on a whole vocabulary. A table lookup replaces most terms of the series.
func tableExp(x float64) float64 {
	if !(x >= -700) {
		return 0
	}
	k := uint64(int64(0.5 - float64(x*(log2e*tableSize))))
	r := x + float64(float64(k)*(ln2hi/tableSize))
	r += float64(float64(k) * (ln2lo / tableSize))
	p := float64(r*(1.0/6)) + 0.5
	p = float64(p*r) + 1
	p = float64(p*r) + 1
	return float64(float64(p*powers[k%tableSize]) * math.Float64frombits((1023-k/tableSize)<<52))
}
