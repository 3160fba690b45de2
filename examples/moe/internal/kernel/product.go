// Package kernel has the arithmetic of the transformer, for AVX-512, AVX2 and in pure Go.
//
// All versions give the same bits on every architecture, apart from the payload of a NaN. Each output of a matrix
// product is one float32 accumulator that starts at +0 and adds its products in the order of the inputs. Vectors run
// across outputs, never along a sum. A row's result therefore does not depend on the other rows, on the tiling or on
// the number of threads.
//
// The Go code wraps products in conversions, as in float32(a*b), which stops the compiler from fusing them into an
// addition. The program in _asm generates the assembly; the build tag noasm leaves it out.
package kernel

import "math"

// Panel is the number of outputs that one Product computes for each row.
const Panel = 32

// Format says how weights are stored and how their products are rounded.
type Format uint8

const (
	// BF16 stores two weights in the bits of one float32, output j in the low half and output j+16 in the high half,
	// and uses fused multiply-add.
	BF16 Format = iota
	// F32 stores float32 weights and uses fused multiply-add.
	F32
	// F32Unfused stores float32 weights and rounds each product before adding it.
	F32Unfused
)

// words returns how many float32 words hold the weights that connect one input to one panel of outputs.
func (f Format) words() int {
	if f == BF16 {
		return Panel / 2
	}
	return Panel
}

// instructionSet selects the version of the kernels.
type instructionSet uint8

const (
	pureGo instructionSet = iota
	avx2
	avx512
)

// active is the instruction set in use. Only tests change it.
var active = detect()

// InstructionSet returns "AVX-512", "AVX2" or "pure Go".
func InstructionSet() string { return [...]string{"pure Go", "AVX2", "AVX-512"}[active] }

// Product describes Y[r][o] = sum over k of X[r][k] * W[k][o], for Panel outputs o. Strides are in float32 elements.
type Product struct {
	Format           Format
	Rows, K          int // K is at least 1
	Y, X, W          []float32
	YStride, XStride int
	// The weights of input k start at W[k/2*WStride + k%2*WOdd].
	WStride, WOdd int
	// Continue starts the sums from the values in Y instead of zero. The result has the same bits as one product over all inputs.
	Continue bool
	// Prefetch, if not empty, is the memory that the caller will read next. For each offset that it reads in W, a vector kernel prefetches
	// the same offset of Prefetch.
	Prefetch []float32
}

// Run computes the product. It panics if a slice is too short.
func (p *Product) Run() {
	if p.Rows == 0 {
		return
	}
	_ = p.Y[(p.Rows-1)*p.YStride+Panel-1]
	_ = p.X[:p.K][0]
	_ = p.X[(p.Rows-1)*p.XStride+p.K-1]
	_ = p.W[weightOffset(p.K-1, p.WStride, p.WOdd)+p.Format.words()-1]
	_ = p.W[weightOffset(max(p.K-2, 0), p.WStride, p.WOdd)+p.Format.words()-1]
	if active != pureGo {
		p.runVector()
		return
	}
	for r := range p.Rows {
		y, x := p.Y[r*p.YStride:][:Panel], p.X[r*p.XStride:][:p.K]
		if !p.Continue {
			clear(y)
		}
		for o := 0; o < p.Format.words(); o += 4 {
			switch p.Format {
			case BF16:
				dotBF16((*quad)(y[o:]), (*quad)(y[o+Panel/2:]), x, p.W[o:], p.WStride, p.WOdd)
			case F32:
				dotFused((*quad)(y[o:]), x, p.W[o:], p.WStride, p.WOdd)
			default:
				dotUnfused((*quad)(y[o:]), x, p.W[o:], p.WStride, p.WOdd)
			}
		}
	}
}

func weightOffset(k, stride, odd int) int { return k>>1*stride + -(k&1)&odd }

// quad is four neighbouring outputs, which the Go code keeps in registers.
type quad = [4]float32

func dotUnfused(y *quad, x, w []float32, stride, odd int) {
	a0, a1, a2, a3 := y[0], y[1], y[2], y[3]
	for k, v := range x {
		p := (*quad)(w[weightOffset(k, stride, odd):])
		a0 += float32(v * p[0])
		a1 += float32(v * p[1])
		a2 += float32(v * p[2])
		a3 += float32(v * p[3])
	}
	*y = quad{a0, a1, a2, a3}
}

func dotFused(y *quad, x, w []float32, stride, odd int) {
	a0, a1, a2, a3 := y[0], y[1], y[2], y[3]
	for k, v := range x {
		p := (*quad)(w[weightOffset(k, stride, odd):])
		a0, a1, a2, a3 = fma(v, p[0], a0), fma(v, p[1], a1), fma(v, p[2], a2), fma(v, p[3], a3)
	}
	*y = quad{a0, a1, a2, a3}
}

func dotBF16(low, high *quad, x, w []float32, stride, odd int) {
	a0, a1, a2, a3 := low[0], low[1], low[2], low[3]
	b0, b1, b2, b3 := high[0], high[1], high[2], high[3]
	for k, v := range x {
		p := (*quad)(w[weightOffset(k, stride, odd):])
		a0, b0 = fma(v, lowHalf(p[0]), a0), fma(v, highHalf(p[0]), b0)
		a1, b1 = fma(v, lowHalf(p[1]), a1), fma(v, highHalf(p[1]), b1)
		a2, b2 = fma(v, lowHalf(p[2]), a2), fma(v, highHalf(p[2]), b2)
		a3, b3 = fma(v, lowHalf(p[3]), a3), fma(v, highHalf(p[3]), b3)
	}
	*low, *high = quad{a0, a1, a2, a3}, quad{b0, b1, b2, b3}
}

func lowHalf(pair float32) float32  { return math.Float32frombits(math.Float32bits(pair) << 16) }
func highHalf(pair float32) float32 { return math.Float32frombits(math.Float32bits(pair) &^ 0xffff) }
