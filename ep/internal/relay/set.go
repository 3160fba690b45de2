package relay

import "math/bits"

// Set is a set of rows, with one bit for each. It travels in parts as it is.
type Set []byte

// SetBytes returns the size of a Set for n rows. It is a multiple of 16.
func SetBytes(n int) int { return (n + 127) / 128 * 16 }

// Add inserts a row, which must fit.
func (s Set) Add(row int) { s[row>>3] |= 1 << (row & 7) }

// Has reports whether a row is in the set.
func (s Set) Has(row int) bool { return row>>3 < len(s) && s[row>>3]&(1<<(row&7)) != 0 }

// Len returns the number of rows in the set.
func (s Set) Len() (n int) {
	for _, b := range s {
		n += bits.OnesCount8(b)
	}
	return n
}

// Run returns the first range of consecutive rows at or after from. It is empty if there is none.
func (s Set) Run(from int) (first, end int) {
	first = from
	for first < 8*len(s) && !s.Has(first) {
		first++
	}
	end = first
	for s.Has(end) {
		end++
	}
	return first, end
}

// Cursor finds the positions of rows in a Set, for rows that are asked for in ascending order. The zero value is at the start.
type Cursor struct{ row, position int }

// Position returns the number of rows of s that come before row.
func (c *Cursor) Position(s Set, row int) int {
	for ; c.row < row; c.row++ {
		if s.Has(c.row) {
			c.position++
		}
	}
	return c.position
}
