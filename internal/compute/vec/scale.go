package vec

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/dtype"
)

// Scale sets dst[i] = src[i] * factor, which is how a rank prepares its contribution to a PremulSum. The factor is converted to the
// accumulator type, the product is computed in that type, and it is rounded once to dt. Both parts of a complex number are multiplied. dst
// and src must have the same length, and may be the same slice.
func Scale(dst, src []byte, dt dtype.DType, factor float64) {
	p := planOf(dt, dtype.PremulSum)
	if len(dst) != len(src) || len(src)%p.elem != 0 {
		panic(fmt.Sprintf("vec: scale %d bytes of %v to %d", len(src), dt, len(dst)))
	}
	for p.asmScale != 0 && len(src) >= asmLeast {
		n := asmPiece(len(src), asmMost)
		p.asmScale.run(&dst[0], &[8]*byte{&src[0]}, 1, n, factor)
		dst, src = dst[n:], src[n:]
	}
	var words [fewBytes / 8]uint64
	for len(src) > 0 {
		n := min(len(src), fewBytes/p.wide*p.size)
		switch p.dt {
		case dtype.F32:
			times(dst[:n], src[:n], float32(factor))
			canonicalizeNaNs(p.dt, dst[:n])
		case dtype.F64:
			times(dst[:n], src[:n], factor)
			canonicalizeNaNs(p.dt, dst[:n])
		default:
			tmp := bytesOf(words[:])[:n/p.size*p.wide]
			widenFloat(p.dt, tmp, src[:n])
			times(tmp, tmp, float32(factor))
			roundFloat(p.dt, dst[:n], tmp)
		}
		dst, src = dst[n:], src[n:]
	}
}

// AddScaled does acc[i] += src[i] * factor, where acc is f32 and src is f32 or bf16. The product is rounded before it is added, on every
// machine. The payload of a NaN result depends on the machine.
func AddScaled(acc, src []byte, dt dtype.DType, factor float32) {
	p, longer := planOf(dt, dtype.Sum), 1
	if dt == dtype.BF16 {
		longer = 2
	}
	if dt != dtype.F32 && dt != dtype.BF16 || len(acc) != longer*len(src) || len(acc)%4 != 0 {
		panic(fmt.Sprintf("vec: add %d bytes of %v to %d of f32", len(src), dt, len(acc)))
	}
	for p.asmAddScaled != 0 && len(src) >= asmLeast {
		n := asmPiece(len(src), asmMost)
		p.asmAddScaled.run(&acc[0], &[8]*byte{&src[0]}, 1, n, float64(factor))
		acc, src = acc[longer*n:], src[n:]
	}
	// The conversion forbids the compiler to fuse the product into the sum.
	d := view[float32](acc)
	if dt == dtype.F32 {
		for i, v := range view[float32](src)[:len(d)] {
			d[i] += float32(v * factor)
		}
		return
	}
	for i, v := range view[uint16](src)[:len(d)] {
		d[i] += float32(dtype.FromBF16(v) * factor)
	}
}
