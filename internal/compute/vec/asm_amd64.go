//go:build !noasm

package vec

import (
	"golang.org/x/sys/cpu"

	"github.com/serry-project/serry/internal/base/dtype"
)

//go:generate go -C _asm run . -group plain -pkg vec -out ../plain_amd64.s -stubs ../plain_amd64.go
//go:generate go -C _asm run . -group halves -pkg vec -out ../halves_amd64.s -stubs ../halves_amd64.go
//go:generate go -C _asm run . -group e4m3 -pkg vec -out ../e4m3_amd64.s -stubs ../e4m3_amd64.go
//go:generate go -C _asm run . -group e5m2 -pkg vec -out ../e5m2_amd64.s -stubs ../e5m2_amd64.go
//go:generate go -C _asm run . -group averages -pkg vec -out ../averages_amd64.s -stubs ../averages_amd64.go
//go:generate go -C _asm run . -group max -pkg vec -out ../max_amd64.s -stubs ../max_amd64.go
//go:generate go -C _asm run . -group min -pkg vec -out ../min_amd64.s -stubs ../min_amd64.go
//go:generate go -C _asm run . -group avx512 -pkg vec -out ../avx512_amd64.s -stubs ../avx512_amd64.go
//go:generate go -C _asm run . -group rows -pkg vec -out ../rows_amd64.s -stubs ../rows_amd64.go
//go:generate go -C _asm run . -table ../table_amd64.go

var (
	useAsm    = cpu.X86.HasAVX2 && cpu.X86.HasF16C
	useAVX512 = useAsm && cpu.X86.HasAVX512F

	// On Skylake and Cascade Lake servers, one core copies faster with ordinary stores than with non-temporal ones, at every size.
	slowStreaming = cpu.X86.HasAVX512F && !cpu.X86.HasAVX512VBMI
)

// entry is a row of the generated kernel table: the source type, destination type and operator that a kernel implements.
type entry struct {
	from, to dtype.DType
	op       dtype.ReduceOp
	id       kernel
}

func kernelOf(from, to dtype.DType, op dtype.ReduceOp) kernel {
	for _, e := range kernels {
		if useAsm && e.from == from && e.to == to && e.op == op {
			return e.id
		}
	}
	return 0
}
