package main

import "math"

// element describes a floating-point type, with the functions that emit the load and the store of a block. These convert to and from f32,
// and advance the address register.
type element struct {
	name  string // the type's name in package dtype
	shift int    // log2 of its size
	load  func(f *function, address string, b block)
	store func(f *function, address string, b block) // rounds as package dtype does, makes NaN canonical, and overwrites b
}

var (
	f32  = element{"F32", 2, loadF32, storeF32}
	bf16 = element{"BF16", 1, loadBF16, storeBF16}
	f16  = element{"F16", 1, loadF16, storeF16}
	e4m3 = element{"F8E4M3", 0, loadE4M3, storeE4M3}
)

const magnitude, exponent = 0x7fffffff, 0x7f800000

// canonicalise replaces each NaN with the one that rounds to the canonical NaN of bf16 and f16 too.
func canonicalise(f *function, b block) {
	for i := range 4 {
		f.word(fcmeq, scratch, b.at(i), b.at(i))
		f.op("VBIF", "B16", b.at(i), f.constant(0x7fc00000), scratch)
	}
}

func loadF32(f *function, address string, b block) { f.read(address, b.at(0), 4) }

func storeF32(f *function, address string, b block) {
	canonicalise(f, b)
	f.write(address, b.at(0), 4)
}

func loadBF16(f *function, address string, b block) {
	f.read(address, b.at(2), 2)
	for i := range 2 {
		f.op("VZIP1", "H8", b.at(2*i), f.constant(0), b.at(2+i))
		f.op("VZIP2", "H8", b.at(2*i+1), f.constant(0), b.at(2+i))
	}
}

// storeBF16 rounds to nearest even. It adds half a unit in the last place, or just under half if the truncated result is even.
func storeBF16(f *function, address string, b block) {
	canonicalise(f, b)
	for i := range 4 {
		f.shift("VSHL", "S4", scratch, b.at(i), 15)
		f.shift("VUSRA", "S4", b.at(i), scratch, 31)
		f.op("VADD", "S4", b.at(i), b.at(i), f.constant(0x7fff))
	}
	for i := range 2 {
		f.op("VUZP2", "H8", b.at(i), b.at(2*i), b.at(2*i+1))
	}
	f.write(address, b.at(0), 2)
}

// widenF16 converts the 16 f16 elements in the last two registers of b to f32, which fill all of b.
func widenF16(f *function, b block) {
	for i := range 2 {
		f.word(fcvtl, b.at(2*i), b.at(2+i))
		f.word(fcvtl2, b.at(2*i+1), b.at(2+i))
	}
}

func loadF16(f *function, address string, b block) {
	f.read(address, b.at(2), 2)
	widenF16(f, b)
}

func storeF16(f *function, address string, b block) {
	canonicalise(f, b)
	for i := range 2 {
		f.word(fcvtn, b.at(i), b.at(2*i))
		f.word(fcvtn2, b.at(i), b.at(2*i+1))
	}
	f.write(address, b.at(0), 2)
}

// loadE4M3 converts by way of f16. It puts each magnitude into the lower bits of an f16's exponent and the upper bits of its fraction. That
// f16 is 1/256 of the value, even for a subnormal.
func loadE4M3(f *function, address string, b block) {
	f.read(address, b.at(3), 1)
	f.op("VZIP1", "B16", b.at(2), f.constant(0), b.at(3))
	f.op("VZIP2", "B16", b.at(3), f.constant(0), b.at(3))
	for _, v := range []vector{b.at(2), b.at(3)} {
		f.op("VAND", "B16", scratch, v, f.constant(0x7f007f00))
		f.op("VCMEQ", "H8", scratch2, scratch, f.constant(0x7f007f00)) // all ones for NaN
		f.shift("VUSHR", "H8", scratch, scratch, 1)
		f.op("VBIF", "B16", v, scratch, f.constant(0x80008000))
		f.op("VORR", "B16", v, v, scratch2)
	}
	widenF16(f, b)
	f.with(fmul, b, f.constant(math.Float32bits(256)))
}

// storeE4M3 saturates at 448, rounds and stores. It replaces NaN with 480, which rounds to the bit pattern of e4m3's NaN.
func storeE4M3(f *function, address string, b block) {
	for i := range 4 {
		v := b.at(i)
		f.word(fcmeq, scratch2, v, v)
		f.op("VAND", "B16", scratch, v, f.constant(magnitude))
		f.op("VUMIN", "S4", scratch, scratch, f.constant(math.Float32bits(448)))
		f.op("VBIT", "B16", v, scratch, f.constant(magnitude))
		f.op("VBIF", "B16", v, f.constant(math.Float32bits(480)), scratch2)
	}
	roundE4M3(f, address, b)
}

// roundE4M3 rounds and stores a block that needs no saturation. Adding a power of two whose last place is that of the result makes the
// hardware round to nearest even, for normal and subnormal results alike. The lowest byte of the sum then holds the value in units of that
// place.
func roundE4M3(f *function, address string, b block) {
	const cut = 20 // the bits of an f32's fraction that e4m3 lacks
	leastNormal := math.Float32bits(0x1p-6)
	signs := scratch2
	f.op("VUZP2", "H8", scratch, b.at(0), b.at(1))
	f.op("VUZP2", "H8", signs, b.at(2), b.at(3))
	f.op("VUZP2", "B16", signs, scratch, signs)
	for i := range 4 {
		v, power := b.at(i), scratch
		f.op("VAND", "B16", v, v, f.constant(magnitude))
		f.op("VAND", "B16", power, v, f.constant(exponent))
		f.op("VUMAX", "S4", power, power, f.constant(leastNormal))
		f.op("VADD", "S4", power, power, f.constant(cut<<23))
		f.word(fadd, v, v, power)
		f.shift("VUSRA", "S4", v, power, cut) // adds the exponent, with a bias
	}
	codes, bias := b.at(0), uint8((leastNormal+cut<<23)>>cut)
	f.op("VUZP1", "H8", codes, b.at(0), b.at(1))
	f.op("VUZP1", "H8", b.at(2), b.at(2), b.at(3))
	f.op("VUZP1", "B16", codes, codes, b.at(2))
	f.op("VSUB", "B16", codes, codes, f.constant(0x01010101*uint32(bias)))
	f.op("VBIT", "B16", codes, signs, f.constant(0x80808080))
	f.write(address, codes, 1)
}
