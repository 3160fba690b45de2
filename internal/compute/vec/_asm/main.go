// Command _asm writes the kernels of packages vec and wire in assembly: run go generate in these. It is a module of its own,
// so that serry does not depend on avo.
package main

import (
	"flag"
	"fmt"
	"log"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// width is the bytes of a register.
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

// write writes the function of a kernel, with a loop for each number of sources.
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

// function is what a function has in registers.
type function struct {
	*kernel
	table, d        Register
	s               []Register
	at, end         Register   // the bytes that are done, and where the last step begins
	by              VecVirtual // what the result is divided by, or multiplied with
	divides         GPVirtual  // 0: it is not
	nan, high, less VecVirtual // constants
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

// loop reduces n sources. The last step may overlap the one before: it is made first, while d is not yet written, and stored
// last.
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

// compute makes one step of the result.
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

// stride is how many bytes of a type go with a byte that n counts.
func (f *function) stride(of string) int { return sizes[of] / sizes[f.of] }

// place is the part at off of the step, in an array of a type.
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

// tree reduces the part at off.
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
