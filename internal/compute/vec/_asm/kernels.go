package main

import (
	"fmt"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// kernel describes one assembly function to generate, which is a loop over the elements of its sources.
type kernel struct {
	elements
	name, is string
	from, to string                   // the types of the sources and of the destination d, as package dtype names them
	ops      []string                 // the operators under which the kernel table lists it
	sources  []int                    // the numbers of sources that it supports
	join     func(b Op, a VecVirtual) // emits a = a op b
	plain    bool                     // join accepts a memory operand for b, which needs no conversion
	last     instruction              // divides or multiplies the reduced value by the parameter by; may be nil
	adds     bool                     // the result is added to d, instead of replacing it
}

type instruction = func(ops ...Op)

var groups = map[string][]*kernel{
	"plain": {
		sum(f32), sum(f64),
		sum(integers("U8", VPADDB)), sum(integers("U16", VPADDW)), sum(integers("U32", VPADDD)), sum(integers("U64", VPADDQ)),
		scale(f32, VMULPS), scale(f64, VMULPD), addScaled(f32),
		convert(widen(f32In64)), convert(narrow(f32In64)),
	},
	"halves": {
		sum(bf16), widen(bf16InOrder), narrow(bf16InOrder), scale(bf16, VMULPS), addScaled(bf16InOrder),
		sum(f16), widen(f16), narrow(f16), scale(f16, VMULPS),
	},
	"e4m3": {sum(e4m3), widen(e4m3), narrow(e4m3), scale(e4m3, VMULPS)},
	"e5m2": {sum(e5m2), widen(e5m2), narrow(e5m2), scale(e5m2, VMULPS)},
	"averages": {
		average(i8), widen(i8), narrow(i8),
		average(u8), widen(u8), narrow(u8),
		average(i32), widen(i32), narrow(i32),
	},
	"max":    picks("Max"),
	"min":    picks("Min"),
	"avx512": {avx512(sum(bf16)), avx512(sum(f16))}, // only for the types where AVX-512 is faster
}

func sum(e elements) *kernel {
	k := &kernel{elements: e, name: "sum" + e.of, from: e.of, to: e.of, ops: []string{"Sum"}, sources: []int{2, 4, 8}, last: e.div}
	k.is = "d[i] = ((s[0][i] + s[1][i]) + (s[2][i] + s[3][i])) + ..."
	k.join = func(b Op, a VecVirtual) { e.add(b, a, a) }
	k.plain = e.acc == e.of
	if e.div != nil {
		k.is += ", divided by by unless that is 0."
		k.ops = append(k.ops, "Avg")
	}
	return k
}

func average(e elements) *kernel {
	k := sum(e)
	k.name, k.ops = "avg"+e.of, []string{"Avg"}
	return k
}

func avx512(k *kernel) *kernel {
	k.name, k.part = k.name+"AVX512", 64
	return k
}

// widen returns the kernel that sums sources of type e into the accumulator type, without rounding or dividing.
func widen(e elements) *kernel {
	e.div, e.step = nil, e.part
	e.but, e.pack = "It is computed in "+e.acc+".", nil
	if canon, ok := map[string]packer{"F32": canon32, "F64": canon64}[e.acc]; ok {
		e.but, e.pack = e.but+" "+canonical, canon
	}
	k := sum(e)
	k.name, k.to, k.sources = "widen"+e.of, e.acc, []int{1, 2, 4, 8}
	return k
}

// narrow returns the kernel that sums sources of the accumulator type, as widen produces them, and rounds the result to type e.
func narrow(e elements) *kernel {
	e.load, e.step = whole, e.part
	k := sum(e)
	k.name, k.from, k.sources = "narrow"+e.of, e.acc, []int{1, 2, 4, 8}
	return k
}

// convert restricts a kernel to one source, for a pair of types that is only converted and never summed.
func convert(k *kernel) *kernel {
	k.is, k.sources = "d[i] = s[0][i].", []int{1}
	return k
}

func scale(e elements, mul instruction) *kernel {
	return &kernel{elements: e, name: "scale" + e.of, is: "d[i] = s[0][i] * by.", from: e.of, to: e.of, ops: []string{"PremulSum"},
		sources: []int{1}, last: mul}
}

func addScaled(e elements) *kernel {
	e.but, e.setup, e.pack = "The product is rounded before it is added.", nil, nil
	return &kernel{elements: e, name: "addScaled" + e.of, is: "d[i] += s[0][i] * by.", from: e.of, to: "F32", sources: []int{1},
		last: VMULPS, adds: true}
}

// picks returns the kernels of op, which is Max or Min.
func picks(op string) []*kernel {
	either := func(greater, lesser instruction) instruction {
		return map[string]instruction{"Max": greater, "Min": lesser}[op]
	}
	// beats turns a greater-than instruction into one whose mask marks the lanes in which the first operand wins.
	beats := func(greater instruction) instruction {
		return either(func(o ...Op) { greater(o[1], o[0], o[2]) }, greater)
	}
	pick := func(of, but string, join func(b Op, a VecVirtual)) *kernel {
		name := "m" + op[1:]
		return &kernel{elements: elements{of: of, but: but, part: 32, step: 32, load: whole}, name: name + of, from: of, to: of,
			is: fmt.Sprintf("d[i] = %s(s[0][i], s[1][i], ...).", name), ops: []string{op}, sources: []int{2, 4, 8}, join: join}
	}
	integer := func(of string, do instruction) *kernel {
		return pick(of, "", func(b Op, a VecVirtual) { do(b, a, a) })
	}
	const nans = "If any is NaN it is the first of those, and +0 is greater than -0."
	return []*kernel{
		pick("F32", nans, pickFloats(either(VMAXPS, VMINPS), either(VANDPS, VORPS), VCMPPS)),
		pick("F64", nans, pickFloats(either(VMAXPD, VMINPD), either(VANDPS, VORPS), VCMPPD)),
		pick("BF16", nans, pickBits(beats(VPCMPGTW), VPCMPGTW, 0x7fff7fff, 0x7f807f80)),
		pick("F16", nans, pickBits(beats(VPCMPGTW), VPCMPGTW, 0x7fff7fff, 0x7c007c00)),
		pick("F8E4M3", nans, pickBits(beats(VPCMPGTB), VPCMPGTB, 0x7f7f7f7f, 0x7e7e7e7e)),
		pick("F8E5M2", nans, pickBits(beats(VPCMPGTB), VPCMPGTB, 0x7f7f7f7f, 0x7c7c7c7c)),
		integer("I8", either(VPMAXSB, VPMINSB)),
		integer("U8", either(VPMAXUB, VPMINUB)),
		integer("I32", either(VPMAXSD, VPMINSD)),
		pick("I64", "", func(b Op, a VecVirtual) {
			take := YMM()
			beats(VPCMPGTQ)(b, a, take)
			VPBLENDVB(take, b, a, a)
		}),
	}
}

// pickFloats returns the join of Max or Min for f32 or f64. Its first parameter is VMAX or VMIN, which returns a fixed operand if either is
// NaN or both are zero, and therefore runs in both orders. The second (AND for Max, OR for Min) merges the two results, which selects the
// sign of a zero.
func pickFloats(of, both, compare instruction) func(b Op, a VecVirtual) {
	return func(b Op, a VecVirtual) {
		ab, ba, nan := YMM(), YMM(), YMM()
		of(b, a, ab) // yields b if either is NaN
		of(a, b, ba) // yields a if either is NaN
		both(ab, ba, ba)
		compare(Imm(unordered), b, b, nan)
		VBLENDVPS(nan, b, ba, ba)
		compare(Imm(unordered), a, a, nan)
		VBLENDVPS(nan, a, ba, a)
	}
}

// pickBits returns the join of Max or Min for floating-point types of 8 or 16 bits. It compares them as signed integers, and reverses the
// result where both are negative. A magnitude above largest is NaN.
func pickBits(beats, greater instruction, abs, largest uint32) func(b Op, a VecVirtual) {
	return func(b Op, a VecVirtual) {
		take, t, zero := YMM(), YMM(), YMM()
		beats(b, a, take)
		VPAND(b, a, t)
		VPXOR(zero, zero, zero)
		greater(t, zero, t)
		VPXOR(t, take, take)
		VPAND(each(abs), b, t)
		greater(each(largest), t, t)
		VPOR(t, take, take)
		VPAND(each(abs), a, t)
		greater(each(largest), t, t)
		VPANDN(take, t, take)
		VPBLENDVB(take, b, a, a)
	}
}
