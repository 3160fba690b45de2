package vec

import (
	"fmt"
	"math"

	"github.com/serry-project/serry/internal/base/dtype"
)

// FP8Group is the number of consecutive elements that share a scale.
const FP8Group = 128

const (
	largestE4M3 = 448
	leastAmax   = 1e-4
)

// QuantizeFP8 casts src, which is f32, bf16 or f16, to e4m3fn with one scale for every FP8Group elements; the last group may
// be shorter. With amax the largest magnitude of a group, but at least 1e-4, an element x becomes x * (448/amax), rounded to
// nearest even, and the scale is amax/448, all computed in f32. With powerOfTwo the scale is rounded up to a power of two and
// x is divided by it. A NaN makes its whole group and its scale NaN; an infinity becomes NaN, and the rest of its group zero.
func QuantizeFP8(dst []byte, scales []float32, src []byte, dt dtype.DType, powerOfTwo bool) {
	size := dt.Size()
	if len(src) != size*len(dst) || len(scales) != (len(dst)+FP8Group-1)/FP8Group {
		panic(fmt.Sprintf("vec: cast %d bytes of %v to %d of fp8 with %d scales", len(src), dt, len(dst), len(scales)))
	}
	for len(dst) > 0 {
		groups := 0
		if useAsm {
			groups = quantizeInAsm(dst, scales, src, dt, powerOfTwo)
		}
		if groups == 0 {
			n := min(len(dst), FP8Group)
			scales[0], groups = quantizeGroup(dst[:n], src[:n*size], dt, powerOfTwo), 1
		}
		n := min(len(dst), groups*FP8Group)
		dst, scales, src = dst[n:], scales[groups:], src[n*size:]
	}
}

// quantizeInAsm quantizes up to 32 whole groups, and returns their number. It stops before the first group that has an infinity or a NaN.
func quantizeInAsm(dst []byte, scales []float32, src []byte, dt dtype.DType, powerOfTwo bool) int {
	var factors [32]float32 // few enough groups that the second pass finds its input in the L1 cache
	groups := min(len(dst)/FP8Group, len(factors))
	if groups == 0 {
		return 0
	}
	switch dt {
	case dtype.F32:
		largestF32(&factors[0], &src[0], groups)
	case dtype.BF16:
		largestBF16(&factors[0], &src[0], groups)
	default:
		largestF16(&factors[0], &src[0], groups)
	}
	for g, amax := range factors[:groups] {
		if !(amax <= math.MaxFloat32) {
			groups = g
			break
		}
		factors[g], scales[g] = fp8Scale(amax, powerOfTwo)
	}
	switch {
	case groups == 0:
	case dt == dtype.F32:
		quantizeF32(&dst[0], &src[0], &factors[0], groups)
	case dt == dtype.BF16:
		quantizeBF16(&dst[0], &src[0], &factors[0], groups)
	default:
		quantizeF16(&dst[0], &src[0], &factors[0], groups)
	}
	return groups
}

func quantizeGroup(dst, src []byte, dt dtype.DType, powerOfTwo bool) (scale float32) {
	var wide [FP8Group]float32
	values, amax := asF32(wide[:], src, dt), uint32(0)
	for _, v := range values {
		amax = max(amax, math.Float32bits(v)&0x7fffffff)
	}
	factor, scale := fp8Scale(math.Float32frombits(amax), powerOfTwo)
	if amax > 0x7f800000 {
		factor = math.Float32frombits(0x7fc00000)
		scale = factor
	}
	for i, v := range values {
		dst[i] = dtype.ToF8E4M3(float32(v * factor))
	}
	return scale
}

// fp8Scale returns the factor by which a group's elements are multiplied, and the scale that undoes it.
func fp8Scale(amax float32, powerOfTwo bool) (factor, scale float32) {
	if amax < leastAmax {
		amax = leastAmax
	}
	scale = amax / largestE4M3
	if !powerOfTwo {
		return largestE4M3 / amax, scale
	}
	scale = math.Float32frombits((math.Float32bits(scale) + 0x7fffff) &^ 0x7fffff)
	return 1 / scale, scale
}
