package vec

import (
	"fmt"
	"unsafe"

	"github.com/serry-project/serry/internal/base/dtype"
)

// Term is one row of a weighted sum.
type Term struct {
	Row    []byte
	Weight float32
}

// WeightedSum sets dst[i] to 0 + terms[0].Weight*terms[0].Row[i] + terms[1].Weight*terms[1].Row[i] + ..., from left to right in f32. Each
// product is rounded before it is added, on every machine, and the sum is rounded once to dt, which is f32, bf16 or f16. The payload of an
// f32 NaN depends on the machine. All rows must have dst's length, and must not overlap it. With stream, dst is written with non-temporal
// stores where possible.
func WeightedSum(dst []byte, terms []Term, dt dtype.DType, stream bool) {
	for i := range terms {
		if len(terms[i].Row) != len(dst) {
			panic(fmt.Sprintf("vec: add a row of %d bytes to one of %d", len(terms[i].Row), len(dst)))
		}
	}
	if len(terms) == 0 {
		clear(dst)
		return
	}
	at := 0
	if whole := len(dst) &^ 127; useAsm && whole > 0 {
		d, t := &dst[0], (*byte)(unsafe.Pointer(&terms[0]))
		stream = stream && uintptr(unsafe.Pointer(d))%32 == 0
		piece := max(4*copyPiece/len(terms)&^127, 128) // assembly cannot be preempted
		for ; at < whole; at = min(at+piece, whole) {
			switch end := min(at+piece, whole); dt {
			case dtype.F32:
				weightedSumF32(d, t, len(terms), at, end, stream)
			case dtype.BF16:
				weightedSumBF16(d, t, len(terms), at, end, stream)
			default:
				weightedSumF16(d, t, len(terms), at, end, stream)
			}
		}
	}
	if at < len(dst) {
		weightedSumFrom(dst, terms, dt, at)
	}
}

// weightedSumFrom computes WeightedSum in Go, starting at byte offset at.
func weightedSumFrom(dst []byte, terms []Term, dt dtype.DType, at int) {
	var sums, wide [256]float32
	for size := dt.Size(); at < len(dst); at += len(sums) * size {
		n := min(len(sums), (len(dst)-at)/size)
		clear(sums[:n])
		for _, t := range terms {
			for i, v := range asF32(wide[:n], t.Row[at:at+n*size], dt) {
				sums[i] += float32(v * t.Weight) // the conversion forbids a fused multiply-add
			}
		}
		if out := dst[at : at+n*size]; dt == dtype.F32 {
			copy(view[float32](out), sums[:n])
		} else {
			roundHalf(dt, out, unsafe.Slice((*byte)(unsafe.Pointer(&sums[0])), 4*n))
		}
	}
}

// asF32 returns the elements of src as f32, in scratch unless they are f32 already.
func asF32(scratch []float32, src []byte, dt dtype.DType) []float32 {
	switch dt {
	case dtype.F32:
		return view[float32](src)
	case dtype.BF16:
		for i, v := range view[uint16](src) {
			scratch[i] = dtype.FromBF16(v)
		}
	default:
		for i, v := range view[uint16](src) {
			scratch[i] = dtype.FromF16(v)
		}
	}
	return scratch[:len(src)/2]
}
