package main

import "fmt"

const (
	lastBlockBytes = 4 * blockElements // the size of a kernel's stack frame, which holds its last block
	termBytes      = 32                // the size of a vec.Term
	termWeight     = 24                // the offset of its weight
	fp8Group       = 128               // elements that share a scale
)

// begin loads the parameters of a kernel: R0 is d, R1 is s, R2 is the index of the last block, R3 has the bits of by, and R4 is k. It
// returns a register that has by in each lane.
func (f *function) begin(from, to element) (by vector) {
	by = f.reserve()
	f.emit("MOVD d+0(FP), R0")
	f.emit("MOVD s+8(FP), R1")
	f.emit("MOVD k+16(FP), R4")
	f.emit("MOVD n+24(FP), R2")
	f.emit("MOVWU by+32(FP), R3")
	f.emit("VDUP R3, V%d.S4", by)
	f.emit("LSR $%d, R2", min(from.shift, to.shift))
	f.emit("SUB $%d, R2", blockElements)
	return by
}

// loop emits the loop over all blocks, and the return. compute emits code that finds the index of the block's first element in R5, and
// leaves the result in the block at V0.
//
// The last block may overlap the one before it, and d may be a source. The last block is therefore computed first, and kept in the stack
// frame until the end.
func (f *function) loop(name string, to element, compute func()) {
	f.emit("MOVD R2, R5")
	f.emit("MOVD $last-%d(SP), R6", lastBlockBytes)
	f.emit("MOVD ZR, R7") // the index of the next block
	f.label(name)
	compute()
	to.store(f, "R6", 0)
	f.emit("MOVD R7, R5")
	f.emit("ADD R5<<%d, R0, R6", to.shift)
	f.emit("ADD $%d, R7", blockElements)
	f.emit("CMP R2, R5")
	f.emit("BLT %s", name)
	f.emit("MOVD $last-%d(SP), R6", lastBlockBytes)
	f.read("R6", 0, 1<<to.shift)
	f.emit("ADD R2<<%d, R0, R6", to.shift)
	f.write("R6", 0, 1<<to.shift)
	f.emit("RET")
}

// tree sums n sources, starting with source first, into b, in the order of package vec. It uses the blocks after b as scratch.
func (f *function) tree(e element, b block, first, n int) {
	if n == 1 {
		f.emit("MOVD %d(R1), R8", 8*first)
		f.emit("ADD R5<<%d, R8", e.shift)
		e.load(f, "R8", b)
		return
	}
	f.tree(e, b, first, n/2)
	f.tree(e, b+4, first+n/2, n/2)
	f.addBlock(b, b+4)
}

func (o *output) sum(from, to element) {
	f := new(function)
	by := f.begin(from, to)
	counts := []int{8, 4, 2, 1}
	if from.name == to.name {
		counts = counts[:3] // only kernels that convert take one source
	}
	for _, k := range counts[1:] {
		f.emit("CMP $%d, R4", k)
		f.emit("BEQ sources%d", k)
	}
	for _, k := range counts {
		f.label(fmt.Sprint("sources", k))
		f.loop(fmt.Sprint("block", k), to, func() {
			f.tree(from, 0, 0, k)
			f.emit("CBZ R3, store%d", k)
			f.with(fdiv, 0, by)
			f.label(fmt.Sprint("store", k))
		})
	}
	o.addKernel(f, "sum"+from.name+"To"+to.name, "sums k sources, and divides by by unless that is 0.", from, to,
		"(op == dtype.Sum || op == dtype.Avg)")
}

func (o *output) scale(e element) {
	f := new(function)
	by := f.begin(e, e)
	f.loop("block", e, func() {
		f.tree(e, 0, 0, 1)
		f.with(fmul, 0, by)
	})
	o.addKernel(f, "scale"+e.name, "multiplies one source with by.", e, e, "op == opScale")
}

func (o *output) weightedSum(e element) {
	f := new(function)
	sums, weight := []block{0, 4}, f.reserve()
	f.emit("MOVD d+0(FP), R0")
	f.emit("MOVD terms+8(FP), R1")
	f.emit("MOVD k+16(FP), R2")
	f.emit("MOVD from+24(FP), R3")
	f.emit("MOVD to+32(FP), R4")
	f.emit("ADD R3, R0")
	f.label("step")
	for v := range vector(4 * len(sums)) {
		f.op("VEOR", "B16", v, v, v)
	}
	f.emit("MOVD R1, R5")
	f.emit("MOVD R2, R6")
	f.label("term")
	f.emit("ADD $%d, R5, R7", termWeight)
	f.emit("VLD1R (R7), [V%d.S4]", weight)
	f.emit("MOVD.P %d(R5), R8", termBytes)
	f.emit("ADD R3, R8")
	for _, sum := range sums {
		e.load(f, "R8", sum+8)
		f.with(fmul, sum+8, weight)
		f.addBlock(sum, sum+8)
	}
	f.emit("SUB $1, R6")
	f.emit("CBNZ R6, term")
	for _, sum := range sums {
		e.store(f, "R0", sum)
	}
	f.emit("ADD $%d, R3", len(sums)*blockElements<<e.shift)
	f.emit("CMP R4, R3")
	f.emit("BLT step")
	f.emit("RET")
	o.add(f, "weightedSum"+e.name, "is WeightedSum for k terms and the bytes from from to to, a multiple of 128. Neither is 0. stream is ignored.",
		"d, terms *byte, k, from, to int, stream bool", 0, 41)
}

// largest generates the kernel that finds the largest magnitude in each FP8 group. It compares magnitudes as integers, so NaN is the
// largest.
func (o *output) largest(e element) {
	f := new(function)
	lanes, mask, across := "H8", uint32(0x7fff7fff), umaxvHalves
	if e.name == f32.name {
		lanes, mask, across = "S4", magnitude, umaxvWords
	}
	f.emit("MOVD d+0(FP), R0")
	f.emit("MOVD s+8(FP), R1")
	f.emit("MOVD groups+16(FP), R2")
	f.label("group")
	for at := 0; at < fp8Group<<e.shift; at += 64 {
		first := vector(min(at, 4)) // the first load goes to V0 to V3, which hold the running maxima
		f.read("R1", first, 4)
		for v := range vector(4) {
			f.op("VAND", "B16", first+v, first+v, f.constant(mask))
			if at > 0 {
				f.op("VUMAX", lanes, v, v, first+v)
			}
		}
	}
	f.op("VUMAX", lanes, 0, 0, 1)
	f.op("VUMAX", lanes, 2, 2, 3)
	f.op("VUMAX", lanes, 0, 0, 2)
	f.word(across, 0, 0)
	switch e.name {
	case bf16.name:
		f.shift("VSHL", "S4", 0, 0, 16)
	case f16.name:
		f.word(fcvtl, 0, 0)
	}
	f.emit("FMOVS.P F0, 4(R0)")
	f.emit("SUB $1, R2")
	f.emit("CBNZ R2, group")
	f.emit("RET")
	o.add(f, "largest"+e.name, "sets d[g] to the largest magnitude among the 128 elements of group g, or to a NaN among them. groups is not 0.",
		"d *float32, s *byte, groups int", 0, 24)
}

func (o *output) quantize(e element) {
	f := new(function)
	factor := f.reserve()
	f.emit("MOVD d+0(FP), R0")
	f.emit("MOVD s+8(FP), R1")
	f.emit("MOVD factors+16(FP), R2")
	f.emit("MOVD groups+24(FP), R3")
	f.label("group")
	f.emit("VLD1R.P 4(R2), [V%d.S4]", factor)
	f.emit("MOVD $%d, R4", fp8Group/blockElements)
	f.label("block")
	e.load(f, "R1", 0)
	f.with(fmul, 0, factor)
	roundE4M3(f, "R0", 0)
	f.emit("SUB $1, R4")
	f.emit("CBNZ R4, block")
	f.emit("SUB $1, R3")
	f.emit("CBNZ R3, group")
	f.emit("RET")
	o.add(f, "quantize"+e.name, "sets d[i] to s[i] * factors[i/128] in e4m3fn. No product may be NaN or exceed 464 in magnitude. groups is not 0.",
		"d, s *byte, factors *float32, groups int", 0, 32)
}
