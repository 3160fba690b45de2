package main

import (
	"hash/crc32"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// CRC32 and VPCLMULQDQ run in different execution units, so each processes half of a block:
//
//	0        64           128      192          256
//	| CRC32  | vectors    | CRC32  | vectors    |
//
// A CRC is linear: bytes may be replaced by zeros if their CRC is xored into the 4 bytes that follow them. Each run of CRC32 therefore
// starts from zero and does not wait for another run. The vectors are folded onto those of the next block, and memory is read sequentially.
const (
	crcRun   = 64
	crcBlock = 2 * (crcRun + 64)
	crcAhead = 2048 // the prefetch distance in bytes
)

// power returns x^n modulo the CRC-32C polynomial, in bit-reflected form.
func power(n int) U64 {
	p := uint32(1) << 31
	for range n {
		p = p>>1 ^ p&1*crc32.Castagnoli
	}
	return U64(p)
}

// crcKernels generates the checksum kernels of package wire.
func crcKernels() {
	fold := GLOBL("fold", RODATA|NOPTR)
	DATA(0, power(8*crcBlock+31))
	DATA(8, power(8*crcBlock-33))
	crcBlocks("crcBlocks128", fold, 16, XMM, false)
	crcBlocks("crcBlocks256", fold, 32, YMM, false)
	crcBlocks("crcStream128", fold, 16, XMM, true)
	crcBlocks("crcStream256", fold, 32, YMM, true)
	crcVectorBytes()
}

// crcBlocks generates the CRC kernel for vectors of width bytes. With stream, the kernel also copies its input with non-temporal stores.
func crcBlocks(name string, fold Mem, width int, vector func() VecVirtual, stream bool) {
	perHalf := 64 / width
	var to Mem
	if stream {
		TEXT(name, NOSPLIT, "func(crc uint32, d, p *byte, n int) uint32")
		Doc(name + " also copies p[:n] past the caches to d, which is aligned to 64 bytes.")
		to.Base = Load(Param("d"), GP64())
	} else {
		TEXT(name, NOSPLIT, "func(crc uint32, p *byte, n int) uint32")
		Doc(name + " is ^crc32.Update(^crc, castagnoli, p[:n]). n is a multiple of crcBlock and not 0.")
	}
	Pragma("noescape")
	crc, by := GP64(), vector()
	Load(Param("crc"), crc.As32())
	p, end := Mem{Base: Load(Param("p"), GP64())}, Load(Param("n"), GP64())
	ADDQ(p.Base, end)
	if width == 16 {
		VMOVDQU(fold, by)
	} else {
		VBROADCASTI128(fold, by)
	}
	acc := make([]VecVirtual, 2*perHalf)
	for i := range acc {
		acc[i] = vector()
		VPXOR(acc[i], acc[i], acc[i])
	}
	run := func(m Mem, n int) {
		for i := 0; i < n; i += 8 {
			CRC32Q(m.Offset(i), crc)
		}
	}

	Label("next")
	for i := 0; i < crcBlock; i += 64 {
		PREFETCHT0(p.Offset(crcAhead + i))
	}
	for i, a := range acc {
		half, low := p.Offset(i/perHalf*crcBlock/2), vector()
		VPCLMULQDQ(Imm(0x00), by, a, low)
		VPCLMULQDQ(Imm(0x11), by, a, a)
		VPXOR(half.Offset(crcRun+i%perHalf*width), low, low)
		VPXOR(low, a, a)
		if i%perHalf == 0 {
			run(half, crcRun)
			VMOVD(crc.As32(), low.AsX())
			VPXOR(low, a, a)
			XORL(crc.As32(), crc.As32())
		}
	}
	if stream {
		for i := 0; i < crcBlock; i += width {
			v := vector()
			VMOVDQU(p.Offset(i), v)
			VMOVNTDQ(v, to.Offset(i))
		}
		ADDQ(U32(crcBlock), to.Base)
	}
	ADDQ(U32(crcBlock), p.Base)
	CMPQ(p.Base, end)
	JB(LabelRef("next"))
	if stream {
		SFENCE()
	}

	Comment("One block is left: the vectors, and zeros between them.")
	tmp, zero := AllocLocal(width), GP64()
	XORQ(zero, zero)
	for i, a := range acc {
		if i == perHalf {
			for range crcRun / 8 {
				CRC32Q(zero, crc)
			}
		}
		VMOVDQU(a, tmp)
		run(tmp, width)
	}
	Store(crc.As32(), ReturnIndex(0))
	VZEROUPPER()
	RET()
}

// crcVectorBytes generates the check of the processor's features. Package cpu cannot be used, because it reports VPCLMULQDQ only on
// processors with AVX-512.
func crcVectorBytes() {
	TEXT("crcVectorBytes", NOSPLIT, "func() int")
	Doc("crcVectorBytes returns the width of the widest kernel that the processor and the system can run: 0, 16 or 32.")
	XORL(R8L, R8L)
	cpuid := func(leaf uint32) {
		MOVL(U32(leaf), EAX)
		XORL(ECX, ECX)
		CPUID()
	}
	need := func(r Register, bits uint32) {
		ANDL(U32(bits), r)
		CMPL(r, U32(bits))
		JNE(LabelRef("done"))
	}
	cpuid(0)
	CMPL(EAX, Imm(7))
	JB(LabelRef("done"))
	cpuid(1)
	need(ECX, 1<<1|1<<20|1<<27|1<<28) // PCLMULQDQ, SSE4.2, OSXSAVE, AVX
	XORL(ECX, ECX)
	XGETBV()
	need(EAX, 1<<1|1<<2) // the system saves XMM and YMM
	MOVL(U32(16), R8L)
	cpuid(7)
	need(EBX, 1<<5)  // AVX2
	need(ECX, 1<<10) // VPCLMULQDQ
	MOVL(U32(32), R8L)
	Label("done")
	Store(R8, ReturnIndex(0))
	RET()
}
