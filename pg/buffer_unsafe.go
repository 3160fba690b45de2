package pg

import (
	"fmt"
	"unsafe"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
)

// Buffer is memory together with the type of its elements. Constructors such as F32 and I64 make one from a slice, without copying.
type Buffer struct {
	DType dtype.DType
	Data  []byte
}

func bytesOf[T any](x []T) []byte {
	if len(x) == 0 {
		return nil
	}
	return unsafe.Slice((*byte)(unsafe.Pointer(&x[0])), len(x)*int(unsafe.Sizeof(x[0])))
}

// F32 returns a Buffer that refers to x.
func F32(x []float32) Buffer { return Buffer{dtype.F32, bytesOf(x)} }

// BF16 returns a Buffer that refers to x. Each element is a bfloat16: the upper half of a float32.
func BF16(x []uint16) Buffer { return Buffer{dtype.BF16, bytesOf(x)} }

// F16 returns a Buffer that refers to x. Each element holds the bits of an IEEE half-precision number.
func F16(x []uint16) Buffer { return Buffer{dtype.F16, bytesOf(x)} }

// F64 returns a Buffer that refers to x.
func F64(x []float64) Buffer { return Buffer{dtype.F64, bytesOf(x)} }

// F8E4M3 returns a Buffer that refers to x. Each element is an 8-bit float in the format e4m3fn. That has no infinity, so results saturate
// at 448.
func F8E4M3(x []byte) Buffer { return Buffer{dtype.F8E4M3, x} }

// F8E5M2 returns a Buffer that refers to x.
func F8E5M2(x []byte) Buffer { return Buffer{dtype.F8E5M2, x} }

// C64 returns a Buffer that refers to x.
func C64(x []complex64) Buffer { return Buffer{dtype.C64, bytesOf(x)} }

// C128 returns a Buffer that refers to x.
func C128(x []complex128) Buffer { return Buffer{dtype.C128, bytesOf(x)} }

// I8 returns a Buffer that refers to x.
func I8(x []int8) Buffer { return Buffer{dtype.I8, bytesOf(x)} }

// I16 returns a Buffer that refers to x.
func I16(x []int16) Buffer { return Buffer{dtype.I16, bytesOf(x)} }

// I32 returns a Buffer that refers to x.
func I32(x []int32) Buffer { return Buffer{dtype.I32, bytesOf(x)} }

// I64 returns a Buffer that refers to x.
func I64(x []int64) Buffer { return Buffer{dtype.I64, bytesOf(x)} }

// U8 returns a Buffer that refers to x.
func U8(x []byte) Buffer { return Buffer{dtype.U8, x} }

// U16 returns a Buffer that refers to x.
func U16(x []uint16) Buffer { return Buffer{dtype.U16, bytesOf(x)} }

// U32 returns a Buffer that refers to x.
func U32(x []uint32) Buffer { return Buffer{dtype.U32, bytesOf(x)} }

// U64 returns a Buffer that refers to x.
func U64(x []uint64) Buffer { return Buffer{dtype.U64, bytesOf(x)} }

// Bool returns a Buffer that refers to x.
func Bool(x []bool) Buffer { return Buffer{dtype.Bool, bytesOf(x)} }

func sameType(k collectives.Kind, out, in Buffer) error {
	if out.DType != in.DType {
		return &collectives.ErrBadCall{Kind: k, Why: fmt.Sprintf("input is %v, output %v", in.DType, out.DType)}
	}
	return nil
}
