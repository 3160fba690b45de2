package kernels

import (
	"fmt"
	"math"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/vec"
)

// MaxSources is the largest number of sources in one reduction.
const MaxSources = 256

// operator selects how a kernel combines two values. It mirrors Operator in reduce.cu.
type operator uint32

const (
	addFloat operator = iota
	mulFloat
	maxFloat
	minFloat
	addInt
	mulInt
	maxInt
	minInt
	and
	or
	xor
)

// final selects the last step that a kernel applies to the reduced value, such as the division of Avg. It mirrors Final in reduce.cu.
type final uint32

const (
	nothing final = iota
	mulByFloat
	divByFloat
	divBySigned
	divByUnsigned
)

// reduceParams is the parameter of the reduction kernels. Its layout must match ReduceParams in reduce.cu.
type reduceParams struct {
	reduceHead
	sources [MaxSources]uint64
	depths  [MaxSources]uint8
}

// reduceHead is the part of reduceParams that precedes the source arrays. It is separate so that describe can reset it cheaply.
type reduceHead struct {
	dst, elements, limit, operand uint64
	inFormat                      format
	inSize                        uint32
	outFormat                     format
	outSize                       uint32
	op                            operator
	final                         final
	count, _                      uint32
}

// Reduction describes one step of a reduction. Its two flags select among vec.Reduce, Partial, Merge and Finish.
type Reduction struct {
	DType        dtype.DType
	Op           dtype.ReduceOp
	FromPartials bool // the sources are partial results
	ToPartial    bool // the destination is a partial result
	Contributors int  // the divisor of Avg
}

// Reduce queues a reduction. Its buffers are as in vec.Reduce, but must be aligned to their elements, and at most MaxSources
// of them may be present.
func (l *Launcher) Reduce(dst []byte, srcs [][]byte, r Reduction) error {
	p := &l.reduce
	wide := p.describe(r)
	p.count = 0
	if !p.push(srcs) {
		return fmt.Errorf("a reduction on a GPU takes at most %d sources", MaxSources)
	}
	return l.launchReduce(dst, wide)
}

// Scale queues the GPU counterpart of vec.Scale.
func (l *Launcher) Scale(dst, src []byte, dt dtype.DType, factor float64) error {
	p := &l.reduce
	wide := p.describe(Reduction{DType: dt, Op: dtype.Sum})
	p.final, p.operand = mulByFloat, floatBits(factor, wide)
	p.count, p.sources[0], p.depths[0] = 1, gpu.Address(src), 0
	return l.launchReduce(dst, wide)
}

func (l *Launcher) launchReduce(dst []byte, wide bool) error {
	p, f, perBlock := &l.reduce, l.reduce32, 4*blockThreads
	switch {
	case wide:
		f, perBlock = l.reduce64, 2*blockThreads
	case p.isPlainSum() && p.inFormat == bf16:
		f, perBlock = l.sumBF16, 8*blockThreads
	case p.isPlainSum():
		f = l.sumF32
	}
	n := len(dst) / int(p.outSize)
	p.dst, p.elements = gpu.Address(dst), uint64(n)
	return l.launch(f, (n+perBlock-1)/perBlock, bytesOf(p))
}

// shallowDepth is the stack depth of the specialised sum kernels, which suffices for 16 ranks. It mirrors kShallowDepth in reduce.cu.
const shallowDepth = 4

// isPlainSum reports whether a reduction that computes in 32 bits can use the specialised sum kernels.
func (p *reduceParams) isPlainSum() bool {
	common := func(f format) bool { return f == bf16 || f == float }
	return p.op == addFloat && common(p.inFormat) && common(p.outFormat) && p.count > 0 && slices.Max(p.depths[:p.count]) < shallowDepth
}

// push fills in the non-nil sources, and reports false if there are more than MaxSources. The kernel evaluates the reduction tree with a
// stack. depths[i] is the stack position at which the value of source i ends up, after it has been combined with the finished subtrees to
// its left. Two neighbouring ranks meet in the tree at the height of the highest bit in which they differ.
func (p *reduceParams) push(srcs [][]byte) bool {
	var meet [bits.UintSize]int // meet[d] is the height at which the values at stack positions d-1 and d meet
	top, last := 0, 0
	absorb := func(below int) {
		for ; top > 1 && meet[top-1] < below; top-- {
			p.depths[p.count-1]--
		}
	}
	for rank, src := range srcs {
		if src == nil {
			continue
		}
		if p.count == MaxSources {
			return false
		}
		height := bits.Len(uint(last ^ rank))
		absorb(height)
		meet[top], p.sources[p.count], p.depths[p.count] = height, gpu.Address(src), uint8(top)
		top, last, p.count = top+1, rank, p.count+1
	}
	absorb(math.MaxInt)
	return true
}

// describe sets the formats, sizes and operator for r, and reports whether the kernel computes in 64 bits.
func (h *reduceHead) describe(r Reduction) (wide bool) {
	dt := r.DType
	switch dt {
	case dtype.C64:
		dt = dtype.F32
	case dtype.C128:
		dt = dtype.F64
	}
	size, partialSize := uint32(dt.Size()), uint32(vec.PartialSize(dt, r.Op))
	wide = partialSize == 8
	*h = reduceHead{}
	var element, partial format
	if dt.Float() {
		element, partial = h.describeFloat(dt, r, wide)
	} else {
		element = h.describeInteger(dt, r, wide)
		partial = element
	}
	h.inFormat, h.inSize, h.outFormat, h.outSize = element, size, element, size
	if r.FromPartials {
		h.inFormat, h.inSize = partial, partialSize
	}
	if r.ToPartial {
		h.outFormat, h.outSize, h.final = partial, partialSize, nothing
	}
	return wide
}

// largestNumbers holds, for each floating-point type, the bits of the largest magnitude that is not NaN, in the format topAligned.
var largestNumbers = [...]uint64{dtype.F32: 0x7f800000, dtype.BF16: 0x7f800000, dtype.F16: 0x7c000000, dtype.F8E5M2: 0x7c000000,
	dtype.F8E4M3: 0x7e000000, dtype.F64: 0x7ff << 52}

func (h *reduceHead) describeFloat(dt dtype.DType, r Reduction, wide bool) (element, partial format) {
	switch r.Op {
	case dtype.Max:
		h.op, h.limit = maxFloat, largestNumbers[dt]
		return topAligned, topAligned
	case dtype.Min:
		h.op, h.limit = minFloat, largestNumbers[dt]
		return topAligned, topAligned
	case dtype.Product:
		h.op = mulFloat
	case dtype.Avg:
		h.final, h.operand = divByFloat, floatBits(float64(r.Contributors), wide)
	}
	return floatFormats[dt], float
}

var (
	integerOperators = [...]operator{dtype.Sum: addInt, dtype.Avg: addInt, dtype.Product: mulInt, dtype.Max: maxInt, dtype.Min: minInt,
		dtype.BAnd: and, dtype.BOr: or, dtype.BXor: xor}
	boolOperators = [...]operator{dtype.Sum: or, dtype.Product: and, dtype.Max: or, dtype.Min: and, dtype.BAnd: and, dtype.BOr: or, dtype.BXor: xor}
)

func (h *reduceHead) describeInteger(dt dtype.DType, r Reduction, wide bool) format {
	if dt == dtype.Bool {
		h.op = boolOperators[r.Op]
		return truth
	}
	f, division := unsigned, divByUnsigned
	if dt == dtype.I8 || dt == dtype.I16 || dt == dtype.I32 || dt == dtype.I64 {
		f, division, h.limit = signed, divBySigned, 1<<31
		if wide {
			h.limit = 1 << 63
		}
	}
	h.op = integerOperators[r.Op]
	if r.Op == dtype.Avg {
		h.final, h.operand = division, uint64(r.Contributors)
	}
	return f
}

func floatBits(x float64, wide bool) uint64 {
	if wide {
		return math.Float64bits(x)
	}
	return uint64(math.Float32bits(float32(x)))
}
