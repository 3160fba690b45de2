package vec

import "github.com/serry-project/serry/internal/base/dtype"

// Elements of 8 and 16 bits are reduced as lanes of a 64-bit word (SWAR). That is several times as fast as one element at a time, where Max
// and Min cost a branch each. Bitwise operators work on whole words, whatever the element size.

const (
	ones8, ones16 = 0x0101010101010101, 0x0001000100010001 // 1 in each lane
	top8, top16   = ones8 << 7, ones16 << 15               // the highest bit of each lane
)

// lanes sets d[i] = a[i] op b[i], one 64-bit word at a time.
func lanes(d, a, b []byte, dt dtype.DType, op dtype.ReduceOp) {
	words(view[uint64](d), view[uint64](a), view[uint64](b), dt, op)
	if k := len(d) &^ 7; k < len(d) {
		var x, y [1]uint64
		copy(bytesOf(x[:]), a[k:])
		copy(bytesOf(y[:]), b[k:])
		words(x[:], x[:], y[:], dt, op)
		copy(d[k:], bytesOf(x[:]))
	}
}

func words(d, a, b []uint64, dt dtype.DType, op dtype.ReduceOp) {
	a, b = a[:len(d)], b[:len(d)]
	flip := uint64(0)
	if op == dtype.Min {
		flip = ^flip
	}
	switch {
	case dt == dtype.Bool:
		truths(d, a, b, op)
	case op == dtype.BAnd:
		for i := range d {
			d[i] = a[i] & b[i]
		}
	case op == dtype.BOr:
		for i := range d {
			d[i] = a[i] | b[i]
		}
	case op == dtype.BXor:
		for i := range d {
			d[i] = a[i] ^ b[i]
		}
	case op == dtype.Sum && dt == dtype.U8:
		addLanes(d, a, b, top8)
	case op == dtype.Sum:
		addLanes(d, a, b, top16)
	case dt == dtype.U8:
		pickLanes(d, a, b, top8, 7, flip)
	case dt == dtype.I8:
		pickLanes(d, a, b, top8, 7, flip^top8)
	case dt == dtype.U16:
		pickLanes(d, a, b, top16, 15, flip)
	case dt == dtype.I16:
		pickLanes(d, a, b, top16, 15, flip^top16)
	case dt == dtype.F16:
		pickFloats(d, a, b, top16, 15, ones16*0x7c00, flip)
	case dt == dtype.BF16:
		pickFloats(d, a, b, top16, 15, ones16*0x7f80, flip)
	case dt == dtype.F8E4M3:
		pickFloats(d, a, b, top8, 7, ones8*0x7e, flip)
	case dt == dtype.F8E5M2:
		pickFloats(d, a, b, top8, 7, ones8*0x7c, flip)
	}
}

// addLanes adds lane by lane. To keep a carry from reaching the next lane, it adds without the highest bit of each lane (the mask top), and
// then xors those bits in.
func addLanes(d, a, b []uint64, top uint64) {
	for i := range d {
		x, y := a[i], b[i]
		d[i] = (x&^top + y&^top) ^ (x^y)&top
	}
}

// atLeast returns a mask with all ones in each lane in which x >= y, compared as unsigned integers.
func atLeast(x, y, top uint64, shift uint) uint64 {
	low := (x | top) - y&^top // a lane's highest bit is set if x >= y in its lower bits
	m := (x&^y | low&^(x^y)) & top
	return m | (m - m>>(shift&63))
}

// pickLanes takes the greater integer in each lane. It compares the lanes as unsigned numbers after an xor with flip. The caller flips the
// sign bit for signed types, and all bits to get the minimum.
func pickLanes(d, a, b []uint64, top uint64, shift uint, flip uint64) {
	for i := range d {
		x, y := a[i], b[i]
		m := atLeast(x^flip, y^flip, top, shift)
		d[i] = x&m | y&^m
	}
}

// pickFloats is like pickLanes, for floating-point lanes. A magnitude above largest is NaN. If either input is NaN, the result is the first
// NaN.
func pickFloats(d, a, b []uint64, top uint64, shift uint, largest, flip uint64) {
	over := ^top - largest // adding this to the magnitude of a NaN sets the lane's highest bit
	shift &= 63
	for i := range d {
		x, y := a[i], b[i]
		m := atLeast(ordered(x, top, shift)^flip, ordered(y, top, shift)^flip, top, shift)
		xNaN, yNaN := (x&^top+over)&top, (y&^top+over)&top
		if xNaN|yNaN != 0 {
			m = m&^(yNaN|(yNaN-yNaN>>shift)) | xNaN | (xNaN - xNaN>>shift)
		}
		d[i] = x&m | y&^m
	}
}

// ordered maps floating-point lanes to unsigned integers that sort in the same order. It inverts negative numbers, and sets the highest bit
// of positive ones.
func ordered(x, top uint64, shift uint) uint64 {
	sign := x & top
	return x ^ (sign - sign>>shift) ^ top
}

// truths sets d[i] = a[i] op b[i] for bools. Each result is 0 or 1.
func truths(d, a, b []uint64, op dtype.ReduceOp) {
	for i := range d {
		x, y := truth(a[i]), truth(b[i])
		switch op {
		case dtype.BAnd:
			x &= y
		case dtype.BOr:
			x |= y
		case dtype.BXor:
			x ^= y
		}
		d[i] = x
	}
}

// truth replaces each nonzero byte of x with 1.
func truth(x uint64) uint64 { return (x&^top8 + (top8 - ones8) | x) >> 7 & ones8 }
