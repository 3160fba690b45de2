package main

import (
	"math"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// begin starts an assembly function. Its argument n is a number of float32 values, and must be a positive multiple of its loop's step.
func begin(name, signature, doc string) {
	TEXT(name, NOSPLIT, signature)
	Pragma("noescape")
	Doc(name + " " + doc)
}

// loop emits a loop over n values that advances by step. body emits one iteration, and at maps each of params to the address of its current
// value.
func loop(step int, params []string, body func(at map[string]Mem)) {
	i, n, at := GP64(), Load(Param("n"), GP64()), map[string]Mem{}
	for _, name := range params {
		at[name] = Mem{Base: Load(Param(name), GP64()), Index: i, Scale: 4}
	}
	XORQ(i, i)
	Label("next")
	body(at)
	ADDQ(U8(step), i)
	CMPQ(i, n)
	JL(LabelRef("next"))
}

func end() {
	VZEROUPPER()
	RET()
}

func broadcastParam(name string, v VecVirtual) VecVirtual {
	p, err := Param(name).Resolve()
	if err != nil {
		panic(err)
	}
	VBROADCASTSS(p.Addr, v)
	return v
}

func broadcast32(value float32, v VecVirtual) VecVirtual {
	bits, low := GP32(), XMM()
	MOVL(U32(math.Float32bits(value)), bits)
	VMOVD(bits, low)
	VBROADCASTSS(low, v)
	return v
}

// expConstants are the float64 constants of kernel.exp32; the Taylor coefficients follow from index 4.
var expConstants = []float64{
	1.44269504088896338700e+00, 1024.5, 6.93147180369123816490e-01, 1.90821492927058770002e-10,
	1.0 / 3628800, 1.0 / 362880, 1.0 / 40320, 1.0 / 5040, 1.0 / 720, 1.0 / 120, 1.0 / 24, 1.0 / 6, 1.0 / 2, 1, 1,
}

// writeExp writes the operations of kernel.exp32 in the same order. Clamping replaces its branches: exp(-104) rounds to
// zero and exp(89) to infinity. Several vectors are interleaved, because each is one long chain of dependent operations.
func writeExp(s isa) {
	table := GLOBL("exp"+s.name+"Constants", RODATA|NOPTR)
	for i, v := range expConstants {
		DATA(8*i, U64(math.Float64bits(v)))
	}
	begin("exp"+s.name, "func(y, x *float32, n int, scale, shift float32)", "sets y[i] to exp32(x[i]*scale - shift), for a multiple of 64 values.")
	width, ways := s.lanes/2, 2
	if s == avx512 {
		ways = 8
	}
	scale, shift := broadcastParam("scale", s.half()), broadcastParam("shift", s.half())
	constant := func(i int) VecVirtual {
		v := s.vector()
		VBROADCASTSD(table.Offset(8*i), v)
		return v
	}
	least, most, bias := broadcast32(-104, s.half()), broadcast32(89, s.half()), broadcast32(math.Float32frombits(1024), s.half())
	loop(width*ways, []string{"x", "y"}, func(at map[string]Mem) {
		var r, k, p []VecVirtual
		for i := range ways {
			x, t := s.half(), s.vector()
			r, k = append(r, s.vector()), append(k, s.half())
			VMULPS(at["x"].Offset(4*width*i), scale, x)
			VSUBPS(shift, x, x)
			VMAXPS(x, least, x) // in this order of operands a NaN passes through
			VMINPS(x, most, x)
			VCVTPS2PD(x, r[i])
			VMULPD(constant(0), r[i], t)
			VADDPD(constant(1), t, t)
			if s == avx512 {
				VCVTTPD2DQ(t, k[i])
			} else {
				VCVTTPD2DQY(t, k[i])
			}
			VPSUBD(bias, k[i], k[i])
			VCVTDQ2PD(k[i], t)
			for _, part := range []int{2, 3} {
				c := constant(part)
				VMULPD(t, c, c)
				VSUBPD(c, r[i], r[i])
			}
			p = append(p, constant(4))
		}
		for term := 5; term < len(expConstants); term++ {
			c := constant(term)
			for i := range ways {
				VMULPD(r[i], p[i], p[i])
				VADDPD(c, p[i], p[i])
			}
		}
		for i := range ways {
			power, y := s.vector(), s.half()
			VPMOVSXDQ(k[i], power)
			VPSLLQ(U8(52), power, power)
			VPADDQ(constant(len(expConstants)-1), power, power) // multiplies 1.0 by 2**k, by adding k to its exponent
			VMULPD(power, p[i], p[i])
			if s == avx512 {
				VCVTPD2PS(p[i], y)
			} else {
				VCVTPD2PSY(p[i], y)
			}
			VMOVUPS(y, at["y"].Offset(4*width*i))
		}
	})
	end()
}

func writeMax() {
	begin("maxAVX2", "func(x *float32, n int) float32", "returns the largest of a multiple of 32 values, ignoring NaN.")
	var top []VecVirtual
	for range 4 {
		top = append(top, broadcast32(float32(math.Inf(-1)), YMM()))
	}
	loop(32, []string{"x"}, func(at map[string]Mem) {
		for i, t := range top {
			v := YMM()
			VMOVUPS(at["x"].Offset(32*i), v)
			VMAXPS(t, v, t)
		}
	})
	for _, t := range top[1:] {
		VMAXPS(t, top[0], top[0])
	}
	v := XMM()
	VEXTRACTF128(U8(1), top[0], v)
	VMAXPS(top[0].AsX(), v, v)
	for _, order := range []uint8{0b01_00_11_10, 0b10_11_00_01} {
		other := XMM()
		VPERMILPS(U8(order), v, other)
		VMAXPS(other, v, v)
	}
	VZEROUPPER()
	Store(v, ReturnIndex(0))
	RET()
}

func writeGate() {
	begin("gateAVX2", "func(y, gate, up *float32, n int)", "sets y[i] to gate[i] / (1 + y[i]) * up[i], for a multiple of 8 values.")
	one := broadcast32(1, YMM())
	loop(8, []string{"y", "gate", "up"}, func(at map[string]Mem) {
		divisor, v := YMM(), YMM()
		VADDPS(at["y"], one, divisor)
		VMOVUPS(at["gate"], v)
		VDIVPS(divisor, v, v)
		VMULPS(at["up"], v, v)
		VMOVUPS(v, at["y"])
	})
	end()
}

func writeScale() {
	begin("scaleAVX2", "func(y, x, gain *float32, n int, scale float32)", "sets y[i] to x[i] * scale * gain[i], for a multiple of 8 values.")
	scale := broadcastParam("scale", YMM())
	loop(8, []string{"y", "x", "gain"}, func(at map[string]Mem) {
		v := YMM()
		VMULPS(at["x"], scale, v)
		VMULPS(at["gain"], v, v)
		VMOVUPS(v, at["y"])
	})
	end()
}
