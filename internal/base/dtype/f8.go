package dtype

import "math"

// The only NaNs that ToF8E4M3 and ToF8E5M2 return.
const (
	NaNF8E4M3 = 0x7f
	NaNF8E5M2 = 0x7e
)

// FromF8E4M3 converts to an f32, without rounding.
func FromF8E4M3(v uint8) float32 {
	if v&0x7f == NaNF8E4M3 {
		return math.Float32frombits(uint32(v&0x80)<<24 | 0x7fc00000)
	}
	return FromF16(uint16(v&0x80)<<8|uint16(v&0x7f)<<7) * 256 // the biases differ by 8
}

// FromF8E5M2 converts to an f32, without rounding. The type is the upper byte of an f16.
func FromF8E5M2(v uint8) float32 { return FromF16(uint16(v) << 8) }

// ToF8E4M3 rounds to nearest, ties to even. The type has no infinity, so it saturates at 448.
func ToF8E4M3(f float32) uint8 {
	if f != f {
		return NaNF8E4M3
	}
	return roundF8(math.Float32bits(f), 3, 0x1p-6, 448)
}

// ToF8E5M2 rounds to nearest, ties to even. An overflow gives infinity.
func ToF8E5M2(f float32) uint8 {
	if f != f {
		return NaNF8E5M2
	}
	return roundF8(math.Float32bits(f), 2, 0x1p-14, 0x1p16)
}

// roundF8 rounds like RoundF16, to a type with the given number of fraction bits. normal is that type's smallest normal number.
func roundF8(u, fraction uint32, normal, largest float32) uint8 {
	lowest, cut := math.Float32bits(normal), 23-fraction
	a := min(u&0x7fffffff, math.Float32bits(largest))
	e := max(a&0x7f800000, lowest)
	unit := e + cut<<23
	n := math.Float32bits(math.Float32frombits(a)+math.Float32frombits(unit)) - unit
	return uint8(u>>24&0x80 | ((e-lowest)>>cut + n))
}
