package main

import (
	"math"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// rowKernels generates the kernels of dispatch and combine.
func rowKernels() {
	for _, e := range []elements{f32, bf16, f16} {
		weightedSum(e)
	}
	for _, e := range []elements{f32, bf16, f16} {
		largest(e)
		quantize(e)
	}
}

const (
	sumStep      = 128 // the bytes of each row in one iteration of the loop
	termBytes    = 32  // the size of a vec.Term
	termWeight   = 24  // the offset of Term.Weight
	prefetchAway = 1024
	fp8Group     = 128 // elements that share a scale
)

// functionOf returns a minimal function, which is enough to call e's load and pack.
func functionOf(e elements) *function {
	return &function{kernel: &kernel{elements: e, from: e.of, to: e.of}}
}

func weightedSum(e elements) {
	name := "weightedSum" + e.of
	TEXT(name, NOSPLIT, "func(d, terms *byte, k, from, to int, stream bool)")
	Pragma("noescape")
	Doc(name+" is d[i] = 0 + terms[0].Weight*terms[0].Row[i] + ... for the bytes from from to to, a multiple of 128 and not 0.",
		"Each product is rounded before it is added. k is not 0. With stream, d is aligned to 32 bytes and written past the caches.")
	f := functionOf(e)
	d, terms, end := Load(Param("d"), GP64()), Load(Param("terms"), GP64()), Load(Param("k"), GP64())
	at, to, stream := Load(Param("from"), GP64()), Load(Param("to"), GP64()), Load(Param("stream"), GP8())
	IMUL3Q(U8(termBytes), end, end)
	ADDQ(terms, end)
	if e.of != "F32" {
		e.setup(f)
	}

	Label("step")
	sums := make([][]VecVirtual, sumStep/e.part)
	for i := range sums {
		for range 4 / sizes[e.of] {
			x := YMM()
			VXORPS(x, x, x)
			sums[i] = append(sums[i], x)
		}
	}
	term, row, weight := GP64(), GP64(), YMM()
	MOVQ(terms, term)
	Label("term")
	MOVQ(Mem{Base: term}, row)
	ADDQ(at, row)
	VBROADCASTSS(Mem{Base: term, Disp: termWeight}, weight)
	PREFETCHT0(Mem{Base: row, Disp: prefetchAway}) // the hardware does not prefetch across pages
	PREFETCHT0(Mem{Base: row, Disp: prefetchAway + 64})
	for i, sum := range sums {
		for j, x := range e.load(f, Mem{Base: row, Disp: i * e.part}) {
			VMULPS(weight, x, x)
			VADDPS(x, sum[j], sum[j])
		}
	}
	ADDQ(U8(termBytes), term)
	CMPQ(term, end)
	JB(LabelRef("term"))

	for i := range sums {
		if e.of != "F32" { // f32 is stored as it is, which keeps the payload of a NaN
			sums[i] = e.pack(f, sums[i])
		}
	}
	store := func(move func(from, to Op)) {
		for i, sum := range sums {
			move(sum[0], Mem{Base: d, Index: at, Scale: 1, Disp: i * e.part})
		}
		ADDQ(U32(sumStep), at)
		CMPQ(at, to)
		JL(LabelRef("step"))
	}
	TESTB(stream, stream)
	JNZ(LabelRef("stream"))
	store(VMOVDQU)
	VZEROUPPER()
	RET()
	Label("stream")
	store(VMOVNTDQ)
	SFENCE()
	VZEROUPPER()
	RET()
}

// largest generates the kernel that finds the largest magnitude in each FP8 group. It compares magnitudes as integers, so NaN is the
// largest.
func largest(e elements) {
	name, size := "largest"+e.of, sizes[e.of]
	TEXT(name, NOSPLIT, "func(d *float32, s *byte, groups int)")
	Pragma("noescape")
	Doc(name + " sets d[g] to the largest magnitude among the 128 elements of group g, or to a NaN among them. groups is not 0.")
	d, s, groups := Load(Param("d"), GP64()), Load(Param("s"), GP64()), Load(Param("groups"), GP64())
	abs, greater := all(0x7fffffff), VPMAXUD
	if size == 2 {
		abs, greater = all(0x7fff7fff), VPMAXUW
	}
	Label("group")
	most, x := YMM(), YMM()
	VPAND(Mem{Base: s}, abs, most)
	for at := 32; at < fp8Group*size; at += 32 {
		if at%64 == 32 {
			PREFETCHT0(Mem{Base: s, Disp: 2*prefetchAway + at})
		}
		VPAND(Mem{Base: s, Disp: at}, abs, x)
		greater(x, most, most)
	}
	VEXTRACTI128(Imm(1), most, x.AsX())
	greater(x.AsX(), most.AsX(), most.AsX())
	for shift := 8; shift >= size; shift /= 2 {
		VPSRLDQ(Imm(uint64(shift)), most.AsX(), x.AsX())
		greater(x.AsX(), most.AsX(), most.AsX())
	}
	switch e.of {
	case "BF16":
		VPSLLD(Imm(16), most.AsX(), most.AsX())
	case "F16":
		VCVTPH2PS(most.AsX(), most.AsX())
	}
	VMOVD(most.AsX(), Mem{Base: d})
	ADDQ(U8(4), d)
	ADDQ(U32(fp8Group*size), s)
	DECQ(groups)
	JNZ(LabelRef("group"))
	VZEROUPPER()
	RET()
}

// quantize generates the kernel that scales groups and casts them to e4m3. It rounds as dtype.ToF8E4M3 does: adding a power of two whose
// last place is that of the e4m3 result makes the hardware round to nearest even, for normal and subnormal results alike.
func quantize(e elements) {
	name, size := "quantize"+e.of, sizes[e.of]
	TEXT(name, NOSPLIT, "func(d, s *byte, factors *float32, groups int)")
	Pragma("noescape")
	Doc(name + " sets d[i] to s[i] * factors[i/128] in e4m3fn. No product may be NaN or exceed 464 in magnitude. groups is not 0.")
	f := functionOf(e)
	d, s := Load(Param("d"), GP64()), Load(Param("s"), GP64())
	factors, groups := Load(Param("factors"), GP64()), Load(Param("groups"), GP64())
	// Exponents and codes are handled in 16-bit lanes, two elements in each 32 bits.
	twice := func(x uint32) VecVirtual { return all(x<<16 | x) }
	// Adding a number whose exponent is 20 higher makes the hardware round away the 20 fraction bits that e4m3 lacks. unit is that
	// difference, in the exponent field of a bf16.
	const unit = 20 << 7
	normal := math.Float32bits(0x1p-6) >> 16
	exponent, lowest, magic, factor := twice(0x7f80), twice(normal), twice(normal+unit), YMM()
	abs := twice(0x7fff)
	f.high = all(0xffff0000)
	halves := func(even, odd VecVirtual) VecVirtual { // interleaves the upper 16 bits of the lanes of even and odd
		x := YMM()
		VPSRLD(Imm(16), even, x)
		VPBLENDW(Imm(0xaa), odd, x, x)
		return x
	}
	// sixteen returns the unsigned e4m3 codes of 16 elements, and a register whose 16-bit lanes carry their signs.
	sixteen := func(m Mem) (codes, signs VecVirtual) {
		even, odd := YMM(), YMM()
		if e.of == "BF16" {
			signs = YMM()
			VMOVDQU(m, signs)
			VPAND(abs, signs, odd)
			VPSLLD(Imm(16), odd, even)
			VPAND(f.high, odd, odd)
		} else {
			v := e.load(f, m)
			if len(v) == 1 {
				v = append(v, e.load(f, m.Offset(32))...)
			}
			for i, x := range []VecVirtual{even, odd} {
				VSHUFPS(Imm([]uint64{0x88, 0xdd}[i]), v[1], v[0], x)
				VPERMQ(Imm(0xd8), x, x)
			}
			signs = halves(even, odd)
			VPAND(each(0x7fffffff), even, even)
			VPAND(each(0x7fffffff), odd, odd)
		}
		VMULPS(factor, even, even)
		VMULPS(factor, odd, odd)
		codes = halves(even, odd)
		t, u := YMM(), YMM()
		VPAND(exponent, codes, codes)
		VPSUBUSW(lowest, codes, codes) // 0 for subnormal results
		VPADDW(magic, codes, t)
		VPSLLD(Imm(16), t, u)
		VADDPS(u, even, even) // the low bits now count units in the last place
		VPAND(f.high, t, t)
		VADDPS(t, odd, odd)
		VPSLLD(Imm(16), odd, odd)
		VPBLENDW(Imm(0xaa), odd, even, even)
		VPSRLW(Imm(4), codes, codes)
		VPADDW(even, codes, codes)
		return codes, signs
	}
	Label("group")
	VBROADCASTSS(Mem{Base: factors}, factor)
	for at := 0; at < fp8Group; at += 32 {
		codes, signs := sixteen(Mem{Base: s, Disp: at * size})
		moreCodes, moreSigns := sixteen(Mem{Base: s, Disp: (at + 16) * size})
		VPACKUSWB(moreCodes, codes, codes)
		VPACKSSWB(moreSigns, signs, signs)
		VPAND(each(0x80808080), signs, signs)
		VPOR(signs, codes, codes)
		VPERMQ(Imm(0xd8), codes, codes)
		VMOVDQU(codes, Mem{Base: d, Disp: at})
	}
	ADDQ(U32(fp8Group), d)
	ADDQ(U32(fp8Group*size), s)
	ADDQ(U8(4), factors)
	DECQ(groups)
	JNZ(LabelRef("group"))
	VZEROUPPER()
	RET()
}
