// Command _asm generates the amd64 assembly kernels of packages vec and wire. Run it with go generate in those packages. It is a separate
// module, so that serry does not depend on avo.
package main

import (
	"flag"
	"fmt"
	"log"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// width is the size of a vector register in bytes.
var width = 32

func main() {
	group := flag.String("group", "plain", "which kernels: one of groups, rows or crc")
	file := flag.String("table", "", "write the table of all kernels to this file instead")
	flag.Parse()
	if *file != "" {
		if err := table(*file); err != nil {
			log.Fatal(err)
		}
		return
	}
	if *group == "avx512" {
		width = 64
	}
	ConstraintExpr("!noasm")
	for _, k := range groups[*group] {
		k.write()
	}
	if *group == "plain" {
		streamLines()
	}
	if *group == "rows" {
		rowKernels()
	}
	if *group == "crc" {
		crcKernels()
	}
	Generate()
}

// write generates the kernel's function, with one loop for each supported number of sources.
func (k *kernel) write() {
	args := "d *byte, s *[8]*byte, "
	if len(k.sources) > 1 {
		args += "k, "
	}
	args += "n int"
	if k.last != nil {
		args += ", by " + k.number()
	}
	TEXT(k.name, 0, "func("+args+")")
	Pragma("noescape")
	Doc(k.name+" is "+k.is, k.but, fmt.Sprintf("The number of sources is among %v; they are %s and d is %s.", k.sources, k.from, k.to),
		fmt.Sprintf("n counts bytes of %s, at least %d. d may be a source if it has that type.", k.of, k.step))
	f := &function{kernel: k, table: Load(Param("s"), GP64()), d: Load(Param("d"), GP64()), end: Load(Param("n"), GP64())}
	SUBQ(U8(k.step), f.end)
	if k.setup != nil {
		k.setup(f)
	}
	if k.last != nil {
		f.loadBy()
	}
	if len(k.sources) > 1 {
		n := Load(Param("k"), GP64())
		for _, sources := range k.sources[1:] {
			CMPQ(n, U8(sources))
			JE(LabelRef(fmt.Sprint("from", sources)))
		}
	}
	for _, n := range k.sources {
		f.loop(n)
	}
}

// function holds the registers of the kernel function that is being generated.
type function struct {
	*kernel
	table, d        Register
	s               []Register
	at, end         Register   // the offset of the current step, and of the last step
	by              VecVirtual // the divisor or factor, in every lane
	divides         GPVirtual  // the bits of by; 0 skips the division
	nan, high, less VecVirtual // constants that elements.setup loads
}

func (f *function) loadBy() {
	by, err := Param("by").Resolve()
	if err != nil {
		panic(err)
	}
	f.by, f.divides = vector(), GP64()
	if f.number() == "float32" {
		VBROADCASTSS(by.Addr, f.by)
		MOVL(by.Addr, f.divides.As32())
	} else {
		VBROADCASTSD(by.Addr, f.by)
		MOVQ(by.Addr, f.divides)
	}
}

// loop emits the loop that reduces n sources. The last step may overlap the one before it, and d may be a source. The last step is
// therefore computed first, before anything is written to d, and stored last.
func (f *function) loop(n int) {
	name := fmt.Sprint("from", n)
	Label(name)
	f.s = nil
	for i := range n {
		p := GP64()
		MOVQ(Mem{Base: f.table, Disp: 8 * i}, p)
		f.s = append(f.s, p)
	}
	f.at = GP64()
	MOVQ(f.end, f.at)
	last := f.compute(name + "_last")
	XORQ(f.at, f.at)
	JMP(LabelRef(name + "_test"))
	Label(name + "_next")
	f.put(f.compute(name + "_step"))
	ADDQ(U8(f.step), f.at)
	Label(name + "_test")
	CMPQ(f.at, f.end)
	JL(LabelRef(name + "_next"))
	MOVQ(f.end, f.at)
	f.put(last)
	VZEROUPPER()
	RET()
}

// compute emits the code for one step of the loop, and returns the registers with its result.
func (f *function) compute(label string) (result []VecVirtual) {
	var parts [][]VecVirtual
	for i := 0; i < f.step; i += f.part {
		parts = append(parts, f.tree(f.s, i))
	}
	if f.last != nil {
		if len(f.sources) > 1 {
			TESTQ(f.divides, f.divides)
			JZ(LabelRef(label))
		}
		for _, v := range parts {
			for _, x := range v {
				f.last(f.by, x, x)
			}
		}
		Label(label)
	}
	for _, v := range parts {
		if f.pack != nil {
			v = f.pack(f, v)
		}
		result = append(result, v...)
	}
	if f.adds {
		for i, x := range result {
			VADDPS(f.place(f.d, f.to, 0).Offset(width*i), x, x)
		}
	}
	return result
}

// stride returns how many bytes of the named type correspond to one byte of the kernel's element type, in which n and at count.
func (f *function) stride(of string) int { return sizes[of] / sizes[f.of] }

// place returns the address of the part at offset off of the current step, in an array of the named type.
func (f *function) place(array Register, of string, off int) Mem {
	return Mem{Base: array, Index: f.at, Scale: uint8(f.stride(of)), Disp: off * f.stride(of)}
}

func (f *function) put(result []VecVirtual) {
	size := f.step * f.stride(f.to) / len(result)
	for i, x := range result {
		switch m := f.place(f.d, f.to, 0).Offset(size * i); size {
		case 4:
			VMOVD(x.AsX(), m)
		case 16:
			VMOVDQU(x.AsX(), m)
		default:
			move(x, m)
		}
	}
}

// tree emits the reduction of the sources s for the part at offset off, and returns the registers with the result.
func (f *function) tree(s []Register, off int) []VecVirtual {
	m := func(i int) Mem { return f.place(s[i], f.from, off) }
	if len(s) == 1 {
		return f.load(f, m(0))
	}
	a := f.tree(s[:len(s)/2], off)
	if len(s) == 2 && f.plain {
		f.join(m(1), a[0])
		return a
	}
	for i, b := range f.tree(s[len(s)/2:], off) {
		f.join(b, a[i])
	}
	return a
}
