//go:build !arm64

package kernel

import "math"

// fma returns a*b + c, rounded once. The product is exact in float64. The float64 sum is rounded to odd, because rounding to nearest twice,
// first to float64 and then to float32, can give the wrong neighbour.
func fma(a, b, c float32) float32 {
	p, q := float64(a)*float64(b), float64(c)
	sum := p + q
	bits := math.Float64bits(sum)
	if bits&(1<<28-1) != 0 { // sum is not halfway between two float32 values, so rounding it again is safe
		return float32(sum)
	}
	t := sum - p
	switch lost := (p - (sum - t)) + (q - t); { // the exact rounding error of sum (Knuth's two-sum); NaN if sum is not finite
	case lost > 0 && sum > 0, lost < 0 && sum < 0:
		bits++
	case lost > 0, lost < 0:
		bits--
	}
	return float32(math.Float64frombits(bits))
}
