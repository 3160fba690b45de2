package main

import (
	"fmt"
	"strings"
)

// vector is one of the 32 vector registers.
type vector int

// V0 to V15 hold blocks, the next two are scratch for loads and stores, and the rest hold constants.
const (
	scratch, scratch2 vector = 16, 17
	firstConstant     vector = 18
)

// block names the first of four consecutive registers, which hold 16 elements as f32.
type block vector

const blockElements = 16

func (b block) at(i int) vector { return vector(b) + vector(i) }

// function collects the assembly text of one function. Its prologue uses R15 to load constants.
type function struct {
	prologue, body strings.Builder
	constants      map[uint32]vector
	reserved       vector // the number of registers in use, starting at firstConstant
}

func (f *function) emit(format string, a ...any) { fmt.Fprintf(&f.body, "\t"+format+"\n", a...) }

func (f *function) label(name string) { fmt.Fprintf(&f.body, "\n%s:\n", name) }

// reserve returns a register that nothing else uses.
func (f *function) reserve() vector {
	v := firstConstant + f.reserved
	if v > 31 {
		panic("too many constants")
	}
	f.reserved++
	return v
}

// constant returns a register with these bits in each of its four lanes.
func (f *function) constant(bits uint32) vector {
	if _, ok := f.constants[bits]; !ok {
		if f.constants == nil {
			f.constants = map[uint32]vector{}
		}
		f.constants[bits] = f.reserve()
		fmt.Fprintf(&f.prologue, "\tMOVW $%#x, R15\n\tVDUP R15, V%d.S4\n", bits, f.constants[bits])
	}
	return f.constants[bits]
}

// op emits an instruction that Go's assembler knows. Its operands are in the order of Arm's manual, the reverse of Go's.
func (f *function) op(name, lanes string, d, n, m vector) {
	f.emit("%s V%d.%s, V%d.%s, V%d.%s", name, m, lanes, n, lanes, d, lanes)
}

// shift is like op, for a shift by a constant.
func (f *function) shift(name, lanes string, d, n vector, by int) {
	f.emit("%s $%d, V%d.%s, V%d.%s", name, by, n, lanes, d, lanes)
}

// registers returns the operand of VLD1 and VST1 for n consecutive registers.
func registers(first vector, n int) string {
	list := make([]string, n)
	for i := range list {
		list[i] = fmt.Sprintf("V%d.B16", first+vector(i))
	}
	return "[" + strings.Join(list, ", ") + "]"
}

// read loads n vector registers from the address in a general register, and advances the address.
func (f *function) read(address string, first vector, n int) {
	f.emit("VLD1.P %d(%s), %s", 16*n, address, registers(first, n))
}

// write stores n vector registers at the address in a general register, and advances the address.
func (f *function) write(address string, first vector, n int) {
	f.emit("VST1.P %s, %d(%s)", registers(first, n), 16*n, address)
}

// instruction is a NEON instruction that Go's assembler lacks. bits is its encoding with all registers 0, and text is its form in Arm's
// syntax.
type instruction struct {
	bits uint32
	text string
}

var (
	fadd        = instruction{0x4e20d400, "fadd v%d.4s, v%d.4s, v%d.4s"}
	fmul        = instruction{0x6e20dc00, "fmul v%d.4s, v%d.4s, v%d.4s"}
	fdiv        = instruction{0x6e20fc00, "fdiv v%d.4s, v%d.4s, v%d.4s"}
	fcmeq       = instruction{0x4e20e400, "fcmeq v%d.4s, v%d.4s, v%d.4s"}
	fcvtl       = instruction{0x0e217800, "fcvtl v%d.4s, v%d.4h"}
	fcvtl2      = instruction{0x4e217800, "fcvtl2 v%d.4s, v%d.8h"}
	fcvtn       = instruction{0x0e216800, "fcvtn v%d.4h, v%d.4s"}
	fcvtn2      = instruction{0x4e216800, "fcvtn2 v%d.8h, v%d.4s"}
	umaxvWords  = instruction{0x6eb0a800, "umaxv s%d, v%d.4s"}
	umaxvHalves = instruction{0x6e70a800, "umaxv h%d, v%d.8h"}
)

// word emits an instruction as a WORD directive. The operands are the destination and one or two sources.
func (f *function) word(in instruction, operands ...vector) {
	bits, numbers := in.bits, make([]any, len(operands))
	for i, v := range operands {
		bits |= uint32(v) << [...]int{0, 5, 16}[i]
		numbers[i] = v
	}
	f.emit("WORD $0x%08x // %s", bits, fmt.Sprintf(in.text, numbers...))
}

// with emits b[i] = in(b[i], v) for each register of the block.
func (f *function) with(in instruction, b block, v vector) {
	for i := range 4 {
		f.word(in, b.at(i), b.at(i), v)
	}
}

// addBlock adds one block to another.
func (f *function) addBlock(sum, b block) {
	for i := range 4 {
		f.word(fadd, sum.at(i), sum.at(i), b.at(i))
	}
}
