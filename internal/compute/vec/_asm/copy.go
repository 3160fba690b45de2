package main

import (
	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// streamLines generates the copy with non-temporal stores. An ordinary copy needs no assembly, since it is just as fast in Go.
func streamLines() {
	TEXT("streamLines", NOSPLIT, "func(d, s *byte, n int)")
	Pragma("noescape")
	Doc("streamLines is d[i] = s[i], written past the caches, and seen by other cores before any later store.",
		"n is a multiple of 128 and not 0, d is aligned to 64 bytes, and they do not overlap.")
	d, s, n, at := Load(Param("d"), GP64()), Load(Param("s"), GP64()), Load(Param("n"), GP64()), GP64()
	XORQ(at, at)
	Label("next")
	v := []VecVirtual{YMM(), YMM(), YMM(), YMM()}
	for i, x := range v {
		VMOVDQU(Mem{Base: s, Index: at, Scale: 1, Disp: 32 * i}, x)
	}
	for i, x := range v {
		VMOVNTDQ(x, Mem{Base: d, Index: at, Scale: 1, Disp: 32 * i})
	}
	ADDQ(U32(128), at)
	CMPQ(at, n)
	JL(LabelRef("next"))
	SFENCE()
	VZEROUPPER()
	RET()
}
