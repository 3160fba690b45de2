package blocks

import "math/bits"

// bitmap has one bit for each chunk of a block.
type bitmap []uint64

func newBitmap(n int) bitmap { return make(bitmap, (n+63)/64) }

// set sets the bits from first up to, but not including, end.
func (m bitmap) set(first, end int) {
	for first < end {
		n := min(64-first%64, end-first)
		m[first/64] |= ^uint64(0) >> (64 - n) << (first % 64)
		first += n
	}
}

// next returns the first bit from first on that has the given value, or end if there is none before end.
func (m bitmap) next(first, end int, value bool) int {
	for first < end {
		word := m[first/64]
		if !value {
			word = ^word
		}
		word >>= first % 64
		if word != 0 {
			return min(first+bits.TrailingZeros64(word), end)
		}
		first += 64 - first%64
	}
	return end
}

func (m bitmap) count() (n int) {
	for _, word := range m {
		n += bits.OnesCount64(word)
	}
	return n
}
