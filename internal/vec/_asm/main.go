// Command _asm writes the kernels of package vec in assembly: run go generate in internal/vec. It is a module of its own, so
// that serry does not depend on avo.
package main

import (
	"flag"
	"fmt"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	. "github.com/mmcloughlin/avo/reg"
)

// step is how many bytes of each source are taken at a time, in parts that each fill a register.
const step = 64

var part = 32

func main() {
	group := flag.String("group", "plain", "which kernels: plain, halves or avx512")
	flag.Parse()
	if *group == "avx512" {
		part = 64
	}
	ConstraintExpr("!noasm")
	for _, k := range groups[*group] {
		k.write()
	}
	if *group == "plain" {
		streamLines()
	}
	if *group == "crc" {
		crcBlocks()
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
		args += ", by " + k.number
	}
	TEXT(k.name, 0, "func("+args+")")
	Pragma("noescape")
	Doc(k.name+" is "+k.is, k.but, fmt.Sprintf("There are n bytes of %s, at least %d. d may be one of the sources.", k.of, step))
	f := &function{kernel: k, table: Load(Param("s"), GP64()), d: Load(Param("d"), GP64()), end: Load(Param("n"), GP64())}
	SUBQ(Imm(step), f.end)
	if k.setup != nil {
		k.setup(f)
	}
	if k.last != nil {
		f.number()
	}
	if len(k.sources) > 1 {
		n := Load(Param("k"), GP64())
		CMPQ(n, Imm(4))
		JE(LabelRef("from4"))
		JA(LabelRef("from8"))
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

func (f *function) number() {
	by, err := Param("by").Resolve()
	if err != nil {
		panic(err)
	}
	f.by, f.divides = vector(), GP64()
	if f.kernel.number == "float32" {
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
	last := f.step(name + "_last")
	XORQ(f.at, f.at)
	JMP(LabelRef(name + "_test"))
	Label(name + "_next")
	f.put(f.step(name + "_step"))
	ADDQ(Imm(step), f.at)
	Label(name + "_test")
	CMPQ(f.at, f.end)
	JL(LabelRef(name + "_next"))
	MOVQ(f.end, f.at)
	f.put(last)
	VZEROUPPER()
	RET()
}

// step makes one step of the result.
func (f *function) step(label string) (result []VecVirtual) {
	var parts [][]VecVirtual
	for i := 0; i < step; i += part {
		parts = append(parts, f.tree(f.s, i))
	}
	if f.last != nil {
		if len(f.sources) > 1 || f.sources[0] > 1 {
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
	return result
}

func (f *function) put(result []VecVirtual) {
	for i, x := range result {
		move(x, Mem{Base: f.d, Index: f.at, Scale: uint8(len(result) * part / step), Disp: part * i})
	}
}

// tree reduces the part at off.
func (f *function) tree(s []Register, off int) []VecVirtual {
	m := func(i int) Mem { return Mem{Base: s[i], Index: f.at, Scale: 1, Disp: off} }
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
