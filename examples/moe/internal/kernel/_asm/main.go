// Command _asm writes the assembly of package kernel: run go generate there. It is a module of its own, so that serry
// does not depend on avo.
package main

import (
	"flag"
	"log"
	"strings"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/reg"
)

// isa is an instruction set.
type isa struct {
	name  string
	lanes int // the number of float32 values in a vector register
}

var (
	avx2   = isa{"AVX2", 8}
	avx512 = isa{"AVX512", 16}
)

// vector returns a new virtual register of the full width.
func (s isa) vector() VecVirtual {
	if s == avx512 {
		return ZMM()
	}
	return YMM()
}

// half returns a new virtual register of half the width.
func (s isa) half() VecVirtual {
	if s == avx512 {
		return YMM()
	}
	return XMM()
}

func main() {
	group := flag.String("group", "", "which kernels: elementwise, or a format and an instruction set, such as bf16_avx2")
	flag.Parse()
	ConstraintExpr("!noasm")
	formatName, isaName, _ := strings.Cut(*group, "_")
	f, knownFormat := formats[formatName]
	s, knownISA := map[string]isa{"avx2": avx2, "avx512": avx512}[isaName]
	switch {
	case knownFormat && knownISA:
		writeProduct(s, f)
	case *group == "elementwise":
		writeExp(avx2)
		writeExp(avx512)
		writeMax()
		writeGate()
		writeScale()
	default:
		log.Fatalf("unknown group %q", *group)
	}
	Generate()
}
