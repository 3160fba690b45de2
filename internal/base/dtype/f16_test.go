package dtype

import (
	"math"
	"testing"
)

// TestF16 looks at every value, and at what lies between it and the next one.
func TestF16(t *testing.T) {
	for i := range 1 << 16 {
		h := uint16(i)
		f := FromF16(h)
		if h&0x7c00 == 0x7c00 {
			if h&0x3ff == 0 && !math.IsInf(float64(f), 1-2*int(h>>15)) {
				t.Fatalf("%04x is %v, want infinity", h, f)
			}
			if h&0x3ff != 0 && (math.Float32bits(f) != uint32(h&0x8000)<<16|0x7f800000|uint32(h&0x3ff)<<13 || ToF16(f) != NaNF16) {
				t.Fatalf("%04x is %08x, and comes back as %04x", h, math.Float32bits(f), ToF16(f))
			}
			continue
		}
		want := value(h & 0x7fff)
		if h>>15 == 1 {
			want = -want
		}
		if float64(f) != want || math.Signbit(float64(f)) != (h>>15 == 1) {
			t.Fatalf("%04x is %v, want %v", h, f, want)
		}
		if got := ToF16(f); got != h {
			t.Fatalf("%04x comes back as %04x", h, got)
		}
		// The next one in size; that of the largest is infinity, as if the exponents went on.
		half := float32(math.Copysign((value(h&0x7fff)+value(h&0x7fff+1))/2, float64(f)))
		even := h + h&1
		for _, c := range []struct {
			f    float32
			want uint16
		}{{half, even}, {toward(half, -1), h}, {toward(half, 1), h + 1}} {
			if got := ToF16(c.f); got != c.want {
				t.Fatalf("%v, between %04x and the next, becomes %04x, want %04x", c.f, h, got, c.want)
			}
		}
	}
	for in, want := range map[uint32]uint16{0x7f7fffff: 0x7c00, 0xff7fffff: 0xfc00, 0x7f800000: 0x7c00, 0xff800000: 0xfc00, 1: 0, 0x80000001: 0x8000,
		0x7f800001: 0x7e00, 0xffc12345: 0x7e00} {
		if got := ToF16(math.Float32frombits(in)); got != want {
			t.Errorf("%08x becomes %04x, want %04x", in, got, want)
		}
	}
}

// value is that of an f16 without sign: fraction and exponent, as the standard says.
func value(h uint16) float64 {
	if h < 0x400 {
		return math.Ldexp(float64(h), -24)
	}
	return math.Ldexp(float64(h&0x3ff|0x400), int(h>>10)-25)
}

// toward is the next f32, larger or smaller in size.
func toward(f float32, by int32) float32 {
	return math.Float32frombits(math.Float32bits(f) + uint32(by))
}
