package main

import (
	"fmt"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// panel is the number of outputs of each row.
const panel = 32

// format describes one kernel.Format to the generator.
type format struct {
	name        string
	bf16, fused bool
}

var formats = map[string]format{
	"bf16":    {"BF16", true, true},
	"f32":     {"F32", false, true},
	"unfused": {"Unfused", false, false},
}

// product holds the state for generating one product kernel. Strides are in bytes.
type product struct {
	isa
	format
	// The registers of the tile that is being written.
	x        []Register // each is the base address of a group of four input rows
	xStride  Register
	xStride3 Register
	w        [2]Register // the weights of the next even and the next odd input
	prefetch Register    // the offset from w of the address to prefetch
	mask     VecVirtual
}

// writeProduct writes a function with a loop for each number of rows that fits into the registers.
func writeProduct(s isa, f format) {
	maxRows := 6
	if s == avx512 {
		maxRows = 12
	}
	name := "product" + f.name + s.name
	TEXT(name, NOSPLIT, "func(y, x, w, prefetch *float32, yStride, xStride, wStride, wOdd, rows, k int, resume bool)")
	Pragma("noescape")
	Doc(fmt.Sprintf("%s computes a Product of 1 to %d rows. Strides are in bytes.", name, maxRows))
	rows := Load(Param("rows"), GP64())
	for n := 1; n < maxRows; n++ {
		CMPQ(rows, U8(n))
		JE(LabelRef(fmt.Sprint("rows", n)))
	}
	p := &product{isa: s, format: f}
	for n := maxRows; n >= 1; n-- {
		label := fmt.Sprint("rows", n)
		Label(label)
		switch {
		case s == avx512:
			p.tile(label, n, []int{0})
		case n <= 2:
			p.tile(label, n, []int{0, 8})
		default: // 16 registers hold only half a panel of this many rows
			p.tile(label+"a", n, []int{0})
			p.tile(label+"b", n, []int{8})
		}
		VZEROUPPER()
		RET()
	}
}

// tile emits the code that computes two vectors of outputs for each row and each c in columns: those that start at output c and at output
// c+16.
func (p *product) tile(label string, rows int, columns []int) {
	var outputs []int
	for _, c := range columns {
		outputs = append(outputs, c, c+panel/2)
	}
	acc := make([][]VecVirtual, rows)
	for r := range acc {
		for range outputs {
			v := p.vector()
			if p.isa == avx512 {
				VPXORD(v, v, v)
			} else {
				VPXOR(v, v, v)
			}
			acc[r] = append(acc[r], v)
		}
	}
	resume := Load(Param("resume"), GP8())
	TESTB(resume, resume)
	JZ(LabelRef(label + "_start"))
	eachOutput(acc, outputs, func(v VecVirtual, y Mem) { VMOVUPS(y, v) })
	Label(label + "_start")
	p.loadPointers(rows)

	// The loop takes two inputs at a time. If k is odd, the last input is handled after the loop.
	k, wStride := Load(Param("k"), GP64()), Load(Param("wStride"), GP64())
	SUBQ(U8(2), k)
	JL(LabelRef(label + "_odd"))
	Label(label + "_loop")
	p.step(acc, columns, 0)
	p.step(acc, columns, 1)
	ADDQ(wStride, p.w[0])
	ADDQ(wStride, p.w[1])
	for _, x := range p.x {
		ADDQ(U8(8), x)
	}
	SUBQ(U8(2), k)
	JGE(LabelRef(label + "_loop"))
	Label(label + "_odd")
	TESTQ(U32(1), k)
	JZ(LabelRef(label + "_store"))
	p.step(acc, columns, 0)
	Label(label + "_store")
	eachOutput(acc, outputs, func(v VecVirtual, y Mem) { VMOVUPS(v, y) })
}

func eachOutput(acc [][]VecVirtual, outputs []int, do func(VecVirtual, Mem)) {
	y, stride := Load(Param("y"), GP64()), Load(Param("yStride"), GP64())
	for r, row := range acc {
		if r > 0 {
			ADDQ(stride, y)
		}
		for i, v := range row {
			do(v, Mem{Base: y, Disp: 4 * outputs[i]})
		}
	}
}

func (p *product) loadPointers(rows int) {
	p.w = [2]Register{Load(Param("w"), GP64()), Load(Param("wOdd"), GP64())}
	ADDQ(p.w[0], p.w[1])
	p.prefetch = Load(Param("prefetch"), GP64())
	SUBQ(p.w[0], p.prefetch)
	p.x, p.xStride, p.xStride3 = []Register{Load(Param("x"), GP64())}, Load(Param("xStride"), GP64()), GP64()
	LEAQ(Mem{Base: p.xStride, Index: p.xStride, Scale: 2}, p.xStride3)
	for r := 4; r < rows; r += 4 {
		next := GP64()
		LEAQ(Mem{Base: p.x[len(p.x)-1], Index: p.xStride, Scale: 4}, next)
		p.x = append(p.x, next)
	}
	if p.bf16 {
		bits, low := GP32(), XMM()
		MOVL(U32(0xffff0000), bits)
		VMOVD(bits, low)
		p.mask = p.vector()
		VPBROADCASTD(low, p.mask)
	}
}

// step adds the products of the even (0) or the odd (1) input of a pair.
func (p *product) step(acc [][]VecVirtual, columns []int, odd int) {
	PREFETCHT0(Mem{Base: p.w[odd], Index: p.prefetch, Scale: 1})
	if !p.bf16 {
		PREFETCHT0(Mem{Base: p.w[odd], Index: p.prefetch, Scale: 1, Disp: 64})
	}
	var weights []VecVirtual
	for _, c := range columns {
		low, high := p.vector(), p.vector()
		if p.bf16 {
			VMOVUPS(Mem{Base: p.w[odd], Disp: 4 * c}, high)
			VPSLLD(U8(16), high, low)
			if p.isa == avx512 {
				VPANDD(p.mask, high, high)
			} else {
				VPAND(p.mask, high, high)
			}
		} else {
			VMOVUPS(Mem{Base: p.w[odd], Disp: 4 * c}, low)
			VMOVUPS(Mem{Base: p.w[odd], Disp: 4 * (c + panel/2)}, high)
		}
		weights = append(weights, low, high)
	}
	for r, row := range acc {
		x := p.vector()
		VBROADCASTSS(p.input(r).Offset(4*odd), x)
		for i, v := range row {
			if p.fused {
				VFMADD231PS(weights[i], x, v)
				continue
			}
			rounded := p.vector()
			VMULPS(weights[i], x, rounded)
			VADDPS(rounded, v, v)
		}
	}
}

// input returns the address of the next input of row r.
func (p *product) input(r int) Mem {
	switch base := p.x[r/4]; r % 4 {
	case 0:
		return Mem{Base: base}
	case 3:
		return Mem{Base: base, Index: p.xStride3, Scale: 1}
	default:
		return Mem{Base: base, Index: p.xStride, Scale: uint8(r % 4)}
	}
}
