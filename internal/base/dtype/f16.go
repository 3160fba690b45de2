package dtype

import "math"

// NaNF16 is the only NaN that ToF16 returns, for the same reason as NaNBF16.
const NaNF16 = 0x7e00

// FromF16 converts an f16 to an f32, without rounding. A NaN keeps its payload.
func FromF16(v uint16) float32 {
	sign, exp, frac := uint32(v&0x8000)<<16, uint32(v>>10&0x1f), uint32(v&0x3ff)
	switch exp {
	case 0: // a subnormal is an integer times 2^-24
		return math.Float32frombits(sign | math.Float32bits(float32(frac)*(1.0/(1<<24))))
	case 0x1f:
		return math.Float32frombits(sign | 0x7f800000 | frac<<13)
	}
	return math.Float32frombits(sign | (exp+112)<<23 | frac<<13)
}

// ToF16 rounds to nearest, ties to even. An overflow gives infinity, and every NaN gives NaNF16.
func ToF16(f float32) uint16 {
	if f != f {
		return NaNF16
	}
	return RoundF16(math.Float32bits(f))
}

// RoundF16 rounds the bits of an f32 that is not NaN.
//
// The result's last place is worth 2^(e-10), where e is the input's exponent, but at least -14. That is also the last place of an f32 with
// the exponent e+13. Adding 2^(e+13) therefore makes the hardware round, and subtracting the bits of 2^(e+13) from the sum's bits leaves
// the significand. The result's exponent is added to that, so a significand that has overflowed carries into it.
func RoundF16(u uint32) uint16 {
	const lowest, largest = (127 - 14) << 23, (127 + 16) << 23
	a := min(u&0x7fffffff, largest)
	e := max(a&0x7f800000, lowest)
	unit := e + 13<<23
	n := math.Float32bits(math.Float32frombits(a)+math.Float32frombits(unit)) - unit
	return uint16(u>>16&0x8000 | ((e-lowest)>>13 + n))
}
