package mover

import "hash/crc32"

// CRCs are linear: crc(AB) = shift(crc(A), len(B)) ^ crc(B). So the ranges of a stripe can be checksummed in any order.

// powers[k] is x^(8 * 2^k) modulo the polynomial, with x^0 in the highest bit.
var powers = func() (p [64]uint32) {
	p[0] = 1 << (31 - 8)
	for k := 1; k < len(p); k++ {
		p[k] = multiply(p[k-1], p[k-1])
	}
	return p
}()

func multiply(a, b uint32) (product uint32) {
	for ; a != 0; a <<= 1 {
		product ^= b & -(a >> 31)
		b = b>>1 ^ crc32.Castagnoli&-(b&1)
	}
	return product
}

// shift returns what a range with the given CRC32C contributes to the CRC32C of a message that has the given number of bytes after it.
func shift(crc uint32, bytes uint64) uint32 {
	for k := 0; bytes != 0; k, bytes = k+1, bytes>>1 {
		if bytes&1 != 0 {
			crc = multiply(crc, powers[k])
		}
	}
	return crc
}
