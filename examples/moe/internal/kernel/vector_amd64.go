//go:build !noasm

package kernel

import (
	"math"

	"golang.org/x/sys/cpu"
)

//go:generate go -C _asm run . -group bf16_avx2 -pkg kernel -out ../bf16_avx2_amd64.s -stubs ../bf16_avx2_amd64.go
//go:generate go -C _asm run . -group bf16_avx512 -pkg kernel -out ../bf16_avx512_amd64.s -stubs ../bf16_avx512_amd64.go
//go:generate go -C _asm run . -group f32_avx2 -pkg kernel -out ../f32_avx2_amd64.s -stubs ../f32_avx2_amd64.go
//go:generate go -C _asm run . -group f32_avx512 -pkg kernel -out ../f32_avx512_amd64.s -stubs ../f32_avx512_amd64.go
//go:generate go -C _asm run . -group unfused_avx2 -pkg kernel -out ../unfused_avx2_amd64.s -stubs ../unfused_avx2_amd64.go
//go:generate go -C _asm run . -group unfused_avx512 -pkg kernel -out ../unfused_avx512_amd64.s -stubs ../unfused_avx512_amd64.go
//go:generate go -C _asm run . -group elementwise -pkg kernel -out ../elementwise_amd64.s -stubs ../elementwise_amd64.go

func detect() instructionSet {
	switch {
	case !cpu.X86.HasAVX2 || !cpu.X86.HasFMA:
		return pureGo
	case cpu.X86.HasAVX512F && cpu.X86.HasAVX512VL:
		return avx512
	}
	return avx2
}

// productFunc is the signature of the assembly kernels for a Product. Strides are in bytes, and resume is Product.Continue.
type productFunc func(y, x, w, prefetch *float32, yStride, xStride, wStride, wOdd, rows, k int, resume bool)

// products holds the kernels of each instruction set by Format, and the most rows that one call takes.
var products = [...]struct {
	maxRows int
	run     [3]productFunc
}{
	avx2:   {6, [3]productFunc{productBF16AVX2, productF32AVX2, productUnfusedAVX2}},
	avx512: {12, [3]productFunc{productBF16AVX512, productF32AVX512, productUnfusedAVX512}},
}

func (p *Product) runVector() {
	kernels, prefetch := &products[active], &p.W[0]
	if len(p.Prefetch) > 0 {
		prefetch = &p.Prefetch[0]
	}
	for r := 0; r < p.Rows; {
		n := evenPart(p.Rows-r, kernels.maxRows)
		kernels.run[p.Format](&p.Y[r*p.YStride], &p.X[r*p.XStride], &p.W[0], prefetch, 4*p.YStride, 4*p.XStride, 4*p.WStride, 4*p.WOdd, n, p.K, p.Continue)
		r += n
	}
}

// The functions below process a prefix of their slices with vector instructions, and return its length. The caller does the rest in Go.

// wholeSteps rounds n down to a multiple of step, a power of two, or to 0 without vector instructions.
func wholeSteps(n, step int) int {
	if active == pureGo {
		return 0
	}
	return n &^ (step - 1)
}

func scaleVector(y, x, gain []float32, scale float32) (done int) {
	done = wholeSteps(len(y), 8)
	if done > 0 {
		scaleAVX2(&y[0], &x[:done][0], &gain[:done][0], done, scale)
	}
	return done
}

func gateVector(y, gate, up []float32) (done int) {
	done = wholeSteps(len(y), 8)
	if done > 0 {
		gateAVX2(&y[0], &gate[:done][0], &up[:done][0], done)
	}
	return done
}

func maxVector(x []float32) (top float32, done int) {
	done = wholeSteps(len(x), 32)
	if done > 0 {
		return maxAVX2(&x[0], done), done
	}
	return float32(math.Inf(-1)), 0
}

func expVector(y, x []float32, scale, shift float32) (done int) {
	done = wholeSteps(len(y), 64)
	if done > 0 {
		expSteps(y[:done], x[:done], scale, shift)
	}
	if active == pureGo || len(y)-done < 3 {
		return done
	}
	var rest [64]float32
	copy(rest[:], x[done:len(y)])
	expSteps(rest[:], rest[:], scale, shift)
	return done + copy(y[done:], rest[:])
}

func expSteps(y, x []float32, scale, shift float32) {
	if active == avx512 {
		expAVX512(&y[0], &x[0], len(y), scale, shift)
	} else {
		expAVX2(&y[0], &x[0], len(y), scale, shift)
	}
}
