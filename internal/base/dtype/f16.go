package dtype

import "math"

// NaNF16 is the only NaN that ToF16 gives, as NaNBF16 of ToBF16.
const NaNF16 = 0x7e00

// FromF16 is exact; a NaN keeps its payload.
func FromF16(v uint16) float32 {
	sign, exp, frac := uint32(v&0x8000)<<16, uint32(v>>10&0x1f), uint32(v&0x3ff)
	switch exp {
	case 0: // an integer times 2^-24
		return math.Float32frombits(sign | math.Float32bits(float32(frac)*(1.0/(1<<24))))
	case 0x1f:
		return math.Float32frombits(sign | 0x7f800000 | frac<<13)
	}
	return math.Float32frombits(sign | (exp+112)<<23 | frac<<13)
}

// ToF16 rounds to nearest, ties to even; beyond the largest is infinity, and NaN is NaNF16.
func ToF16(f float32) uint16 {
	if f != f {
		return NaNF16
	}
	return RoundF16(math.Float32bits(f))
}

// RoundF16 rounds the bits of an f32 that is not NaN.
//
// The unit of the result is 2^(e-10), where e is the exponent of f, at least -14. In f32 a number that has the exponent e+13
// has that unit, so adding 2^(e+13) has the machine round, and what the sum's bits are more than those of 2^(e+13) is the
// count of units. With that the exponent of the result is added, and a count that is one too large carries into it.
func RoundF16(u uint32) uint16 {
	const lowest, largest = (127 - 14) << 23, (127 + 16) << 23
	a := min(u&0x7fffffff, largest)
	e := max(a&0x7f800000, lowest)
	unit := e + 13<<23
	n := math.Float32bits(math.Float32frombits(a)+math.Float32frombits(unit)) - unit
	return uint16(u>>16&0x8000 | ((e-lowest)>>13 + n))
}
