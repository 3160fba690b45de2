package main

import (
	"fmt"
	"math"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// elements describes how kernels load, add and store one element type. A kernel reads each source in parts. A part becomes one register of
// the accumulator type, or two.
type elements struct {
	of, acc    string // the names of the element type and of the accumulator type
	but        string // a remark on the results, for the generated doc comment
	part, step int    // the bytes of this type in one part, and in one iteration of the loop
	add, div   instruction
	setup      func(f *function) // loads constants into registers
	load       loader            // loads a part into registers of the accumulator type
	pack       packer            // converts such registers to the form that is stored
}

type (
	// A loader emits the load of the part at m, and returns the registers that hold it.
	loader func(f *function, m Mem) []VecVirtual
	// A packer emits the conversion of results to the form that is stored, and returns the registers to store.
	packer func(f *function, v []VecVirtual) []VecVirtual
)

var sizes = map[string]int{"F64": 8, "F32": 4, "BF16": 2, "F16": 2, "F8E4M3": 1, "F8E5M2": 1,
	"I8": 1, "U8": 1, "U16": 2, "I32": 4, "U32": 4, "I64": 8, "U64": 8}

const (
	canonical = "NaN becomes canonical."
	rounded   = "It is computed in F32 and rounded once, to nearest even. " + canonical
)

var (
	f32         = elements{"F32", "F32", canonical, 32, 64, VADDPS, VDIVPS, quiet32, whole, canon32}
	f64         = elements{"F64", "F64", canonical, 32, 64, VADDPD, VDIVPD, quiet64, whole, canon64}
	f32In64     = elements{"F32", "F64", canonical, 16, 16, nil, nil, quiet64, extend(VCVTPS2PD), packF32}
	bf16        = elements{"BF16", "F32", rounded, 32, 64, VADDPS, VDIVPS, forBF16, loadBF16, packBF16}
	bf16InOrder = elements{"BF16", "F32", rounded, 32, 32, VADDPS, VDIVPS, forBF16, loadBF16InOrder, packBF16InOrder}
	f16         = elements{"F16", "F32", rounded, 32, 64, VADDPS, VDIVPS, quiet32, loadF16, packF16}
	e4m3        = elements{"F8E4M3", "F32", rounded + " It saturates.", 16, 16, VADDPS, VDIVPS, quiet32, loadE4M3, packF8(3, 0x1p-6, 448, 0x7f)}
	e5m2        = elements{"F8E5M2", "F32", rounded, 16, 16, VADDPS, VDIVPS, quiet32, loadE5M2, packF8(2, 0x1p-14, 0x1p16, 0x7e)}

	i8, u8, i32 = in64("I8", VPMOVSXBQ), in64("U8", VPMOVZXBQ), in64("I32", VPMOVSXDQ)
)

func integers(of string, add instruction) elements {
	return elements{of: of, acc: of, but: "It wraps.", part: 32, step: 64, add: add, load: whole}
}

// in64 describes an integer type that is averaged in I64.
func in64(of string, load instruction) elements {
	return elements{of, "I64", "It is computed in I64, and what is divided is less than 1<<51.", 4 * sizes[of], 4 * sizes[of],
		VPADDQ, divideI64, nil, extend(load), packIntegers}
}

// number returns the Go type of a kernel's parameter by, which is its divisor or factor.
func (e *elements) number() string { return fmt.Sprint("float", 8*sizes[e.acc]) }

var constants = map[uint64]Mem{}

// each64 returns a read-only vector in memory with x in each 64-bit lane. It is for constants for which no register is left.
func each64(x uint64) Mem {
	if _, ok := constants[x]; !ok {
		constants[x] = GLOBL(fmt.Sprintf("x%016x", x), RODATA|NOPTR)
		for at := 0; at < 32; at += 8 {
			DATA(at, U64(x))
		}
	}
	return constants[x]
}

// each is like each64, for 32-bit lanes.
func each(x uint32) Mem { return each64(uint64(x)<<32 | uint64(x)) }

func vector() VecVirtual {
	if width == 64 {
		return ZMM()
	}
	return YMM()
}

func move(from, to Op) {
	if width == 64 {
		VMOVDQU32(from, to)
	} else {
		VMOVDQU(from, to)
	}
}

// all returns a register with x in each 32-bit lane.
func all(x uint32) VecVirtual {
	r, v := GP32(), vector()
	MOVL(U32(x), r)
	VMOVD(r, v.AsX())
	VPBROADCASTD(v.AsX(), v)
	return v
}

func quiet32(f *function) { f.nan = all(0x7fc00000) }

func quiet64(f *function) {
	f.nan = all(0x7ff80000)
	VPSLLQ(Imm(32), f.nan, f.nan)
}

func forBF16(f *function) {
	quiet32(f)
	f.high, f.less = all(0xffff0000), all(0x7fff)
}

// whole loads a part without converting it.
func whole(f *function, m Mem) (v []VecVirtual) {
	for at := 0; at < f.part*f.stride(f.from); at += width {
		x := vector()
		move(m.Offset(at), x)
		v = append(v, x)
	}
	return v
}

func extend(load instruction) loader {
	return func(_ *function, m Mem) []VecVirtual {
		x := YMM()
		load(m, x)
		return []VecVirtual{x}
	}
}

// loadBF16 converts a part to two registers of f32: one with the even-numbered elements, and one with the odd-numbered ones.
func loadBF16(f *function, m Mem) []VecVirtual {
	even, odd := vector(), vector()
	move(m, odd)
	VPSLLD(Imm(16), odd, even)
	if width == 64 {
		VPANDD(f.high, odd, odd)
	} else {
		VPAND(f.high, odd, odd)
	}
	return []VecVirtual{even, odd}
}

// loadF16 converts a part to two registers of f32: one with its first half, and one with its second.
func loadF16(_ *function, m Mem) []VecVirtual {
	a, b := vector(), vector()
	VCVTPH2PS(m, a)
	VCVTPH2PS(m.Offset(width/2), b)
	return []VecVirtual{a, b}
}

const unordered = 3 // the VCMPPS predicate that is true if either operand is NaN

func canon32(f *function, v []VecVirtual) []VecVirtual {
	for _, x := range v {
		if width == 64 {
			m := K()
			VCMPPS(Imm(unordered), x, x, m)
			VMOVAPS(f.nan, m, x)
		} else {
			m := YMM()
			VCMPPS(Imm(unordered), x, x, m)
			VBLENDVPS(m, f.nan, x, x)
		}
	}
	return v
}

func canon64(f *function, v []VecVirtual) []VecVirtual {
	m := YMM()
	VCMPPD(Imm(unordered), v[0], v[0], m)
	VBLENDVPD(m, f.nan, v[0], v[0])
	return v
}

// roundBF16 rounds to nearest even, and leaves the result in the upper 16 bits of each lane. It adds half a unit in the last place, or just
// under half if the truncated result is even.
func roundBF16(f *function, v []VecVirtual) {
	for _, x := range canon32(f, v) {
		odd := vector()
		VPSLLD(Imm(15), x, odd)
		VPSRLD(Imm(31), odd, odd)
		VPADDD(f.less, x, x)
		VPADDD(odd, x, x)
	}
}

func packBF16(f *function, v []VecVirtual) []VecVirtual {
	roundBF16(f, v)
	VPSRLD(Imm(16), v[0], v[0])
	if width == 64 {
		VPTERNLOGD(Imm(0xf8), f.high, v[1], v[0]) // v[0] | v[1] & f.high
	} else {
		VPBLENDW(Imm(0xaa), v[1], v[0], v[0])
	}
	return v[:1]
}

func packF16(f *function, v []VecVirtual) []VecVirtual {
	canon32(f, v)
	if width == 64 {
		VCVTPS2PH(Imm(0), v[0], v[0].AsY())
		VCVTPS2PH(Imm(0), v[1], v[1].AsY())
		VINSERTI64X4(Imm(1), v[1].AsY(), v[0], v[0])
	} else {
		VCVTPS2PH(Imm(0), v[0], v[0].AsX())
		VCVTPS2PH(Imm(0), v[1], v[1].AsX())
		VINSERTI128(Imm(1), v[1].AsX(), v[0], v[0])
	}
	return v[:1]
}

// loadBF16InOrder is slower than loadBF16, but keeps the elements in order. Kernels need it if their f32 values are also read from or
// written to memory.
func loadBF16InOrder(_ *function, m Mem) []VecVirtual {
	v := []VecVirtual{YMM(), YMM()}
	for i, x := range v {
		VPMOVZXWD(m.Offset(16*i), x)
		VPSLLD(Imm(16), x, x)
	}
	return v
}

func packBF16InOrder(f *function, v []VecVirtual) []VecVirtual {
	roundBF16(f, v)
	VPSRLD(Imm(16), v[0], v[0])
	VPSRLD(Imm(16), v[1], v[1])
	return words(v)
}

// words packs two registers of 32-bit lanes into one register of 16-bit lanes.
func words(v []VecVirtual) []VecVirtual {
	VPACKUSDW(v[1], v[0], v[0])
	VPERMQ(Imm(0xd8), v[0], v[0])
	return v[:1]
}

func packF32(f *function, v []VecVirtual) []VecVirtual {
	VCVTPD2PSY(canon64(f, v)[0], v[0].AsX())
	return v
}

func fromF16(x VecVirtual) []VecVirtual {
	y := YMM()
	VEXTRACTI128(Imm(1), x, y.AsX())
	VCVTPH2PS(x.AsX(), x)
	VCVTPH2PS(y.AsX(), y)
	return []VecVirtual{x, y}
}

// loadE5M2 is the vector form of dtype.FromF8E5M2.
func loadE5M2(_ *function, m Mem) []VecVirtual {
	x := YMM()
	VPMOVZXBW(m, x)
	VPSLLW(Imm(8), x, x)
	return fromF16(x)
}

// loadE4M3 is the vector form of dtype.FromF8E4M3. It shifts each element into an f16 with 1/256 of its value. The top bit of that f16's
// exponent starts as a copy of the sign, and is then replaced with a carry that is set only for a NaN.
func loadE4M3(_ *function, m Mem) []VecVirtual {
	x, t := YMM(), YMM()
	VPMOVSXBW(m, x)
	VPSLLW(Imm(7), x, x)
	VPADDW(each(0x00800080), x, t)
	VPAND(each(0x40004000), t, t)
	VPXOR(t, x, x)
	v := fromF16(x)
	for _, x := range v {
		VMULPS(each(math.Float32bits(256)), x, x)
	}
	return v
}

// packF8 returns the vector form of roundF8 in package dtype.
func packF8(fraction uint32, normal, largest float32, nan uint32) packer {
	lowest, cut := math.Float32bits(normal), 23-fraction
	return func(_ *function, v []VecVirtual) []VecVirtual {
		for _, x := range v {
			a, e, t := YMM(), YMM(), YMM()
			VPAND(each(0x7fffffff), x, a)
			VPMINSD(each(math.Float32bits(largest)), a, a)
			VPAND(each(0x7f800000), a, e)
			VPMAXSD(each(lowest), e, e)
			VPADDD(each(cut<<23), e, t)
			VADDPS(t, a, a)
			VPSUBD(t, a, a)
			VPSUBD(each(lowest), e, e)
			VPSRLD(Imm(uint64(cut)), e, e)
			VPADDD(e, a, a)
			VPSRLD(Imm(24), x, t)
			VPAND(each(0x80), t, t)
			VPOR(t, a, a)
			VCMPPS(Imm(unordered), x, x, t)
			VBLENDVPS(t, each(nan), a, x)
		}
		VEXTRACTI128(Imm(1), words(v)[0], v[1].AsX())
		VPACKUSWB(v[1].AsX(), v[0].AsX(), v[0].AsX())
		return v[:1]
	}
}

// divideI64 divides I64 lanes by way of f64, and leaves the truncated quotient in the low 32 bits of each. The sums have so few bits that a
// quotient never rounds up to the next integer. AVX2 cannot convert between I64 and f64, so the code adds 1.5 * 2^52, near which the low
// bits of an f64 hold an integer directly.
func divideI64(ops ...Op) {
	const truncate = 3
	by, x, offset := ops[0], ops[1], each64(math.Float64bits(0x1.8p52))
	VPADDQ(offset, x, x)
	VSUBPD(offset, x, x)
	VDIVPD(by, x, x)
	VROUNDPD(Imm(truncate), x, x)
	VADDPD(offset, x, x)
}

// packIntegers keeps the low bits of each I64.
func packIntegers(f *function, v []VecVirtual) []VecVirtual {
	VPSHUFD(Imm(0x08), v[0], v[0])
	VPERMQ(Imm(0x08), v[0], v[0])
	if sizes[f.of] == 1 {
		VPSHUFB(each(0x0c080400), v[0], v[0])
	}
	return v
}
