package kernel

import (
	"math"
	"math/big"
)

// The functions of package math differ between architectures in their last bit, so the rotary angles do not use them.

// RopeFrequencies returns base**(-i/n) for i from 0 to n-1. base must be above 1.
func RopeFrequencies(base float64, n int) []float64 {
	const bits = 96
	number := func(v float64) *big.Float { return big.NewFloat(v).SetPrec(bits) }
	// Find the ratio of neighbouring frequencies bit by bit: ratio**n * base = 1.
	ratio := number(0)
	for bit := 1; bit <= bits; bit++ {
		try, power := number(math.Ldexp(1, -bit)), number(base)
		try.Add(try, ratio)
		for range n {
			power.Mul(power, try)
		}
		if power.Cmp(number(1)) <= 0 {
			ratio = try
		}
	}
	out, power := make([]float64, n), number(1)
	for i := range out {
		out[i], _ = power.Float64()
		power.Mul(power, ratio)
	}
	return out
}

// SinCos returns the sine and cosine of an angle from 0 to 2**24.
func SinCos(angle float64) (sin, cos float32) {
	// Pi/2 in three parts. The first two are short, so their products with the quadrant are exact.
	const (
		part1 = 0x1.921fb5p0
		part2 = 0x1.110b46p-26
		part3 = math.Pi/2 - part1 - part2
	)
	quadrant := math.Round(angle * (2 / math.Pi))
	r := angle - float64(quadrant*part1) - float64(quadrant*part2) - float64(quadrant*part3)
	r2, s, c := float64(r*r), 1.0, 1.0
	for n := 16.0; n > 0; n -= 2 { // the Taylor series, from the last term
		s = 1 - float64(s*r2)/(n*(n+1))
		c = 1 - float64(c*r2)/(n*(n-1))
	}
	s *= r
	for range int(quadrant) & 3 {
		s, c = c, -s
	}
	return float32(s), float32(c)
}

// Rope rotates the pairs (x[i], x[i+d/2]) of one head of d values.
func Rope(x, cos, sin []float32) {
	h := len(x) / 2
	a, b := x[:h], x[h:]
	for i := range a {
		u, v := a[i], b[i]
		a[i] = float32(u*cos[i]) - float32(v*sin[i])
		b[i] = float32(v*cos[i]) + float32(u*sin[i])
	}
}
