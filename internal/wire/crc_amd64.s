//go:build !noasm

#include "textflag.h"

// Moves 32 bytes on by 128, and adds those that are there.
#define FOLD(at, Y) \
	VPCLMULQDQ $0x00, Y4, Y, Y5; \
	VPCLMULQDQ $0x11, Y4, Y, Y;  \
	VPXOR      at(SI), Y5, Y5;   \
	VPXOR      Y5, Y, Y

// Takes 8 bytes of each run.
#define RUNS(at) \
	PREFETCHT1 (8*at)(DX);       \
	CRC32Q     (at)(DI), R8;     \
	CRC32Q     (at+2048)(DI), R9;  \
	CRC32Q     (at+4096)(DI), R10; \
	CRC32Q     (at+6144)(DI), R11

// Continues the checksum in AX with that of a run.
#define JOIN(R) \
	VMOVQ      AX, X0;            \
	VPCLMULQDQ $0x00, X4, X0, X0; \
	VMOVQ      X0, CX;            \
	XORL       AX, AX;            \
	CRC32Q     CX, AX;            \
	XORL       R, AX

// func sumBlock(crc uint32, b *[block]byte, factors *[3]uint64) uint32
TEXT ·sumBlock(SB), 0, $128-28
	MOVL           crc+0(FP), AX
	MOVQ           b+8(FP), SI
	MOVQ           factors+16(FP), BX
	LEAQ           8192(SI), DI
	LEAQ           16384(SI), DX
	VBROADCASTI128 (BX), Y4
	VMOVQ          AX, X0
	VPXOR          (SI), Y0, Y0
	VMOVDQU        32(SI), Y1
	VMOVDQU        64(SI), Y2
	VMOVDQU        96(SI), Y3
	XORL           R8, R8
	XORL           R9, R9
	XORL           R10, R10
	XORL           R11, R11
	MOVL           $63, CX

loop:
	FOLD(128, Y0)
	RUNS(0)
	FOLD(160, Y1)
	RUNS(8)
	FOLD(192, Y2)
	RUNS(16)
	FOLD(224, Y3)
	RUNS(24)
	ADDQ $128, SI
	ADDQ $32, DI
	ADDQ $256, DX
	DECL CX
	JNZ  loop

	RUNS(0)
	RUNS(8)
	RUNS(16)
	RUNS(24)
	VMOVDQU Y0, (SP)
	VMOVDQU Y1, 32(SP)
	VMOVDQU Y2, 64(SP)
	VMOVDQU Y3, 96(SP)
	XORL    AX, AX

folded:
	CRC32Q (SP)(CX*8), AX
	INCL   CX
	CMPL   CX, $16
	JNE    folded

	VMOVQ 16(BX), X4
	JOIN(R8)
	JOIN(R9)
	JOIN(R10)
	JOIN(R11)
	VZEROUPPER
	MOVL  AX, ret+24(FP)
	RET

// func hasVPCLMULQDQ() bool
TEXT ·hasVPCLMULQDQ(SB), NOSPLIT, $0-1
	MOVL  $7, AX
	XORL  CX, CX
	CPUID
	BTL   $10, CX
	SETCS ret+0(FP)
	RET
