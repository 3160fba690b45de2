//go:build !noasm

package wire

import (
	"hash/crc32"

	"golang.org/x/sys/cpu"
)

const block = 16 << 10

var (
	folds = cpu.X86.HasAVX2 && cpu.X86.HasSSE42 && hasVPCLMULQDQ()
	// What moves the low and the high half of 16 bytes on by 128 bytes, and a checksum by an eighth of a block.
	factors = [3]uint64{power(8*128 + 31), power(8*128 - 33), power(block - 33)}
)

// power is x^n modulo the polynomial, bits reversed.
func power(n int) uint64 {
	p := uint64(1) << 31
	for range n {
		p = p>>1 ^ p&1*crc32.Castagnoli
	}
	return p
}

// update is crc32.Update, whose way through a payload defeats the prefetcher, and which leaves the multiplier idle.
func update(crc uint32, b []byte) uint32 {
	for ; folds && len(b) >= block; b = b[block:] {
		crc = ^sumBlock(^crc, (*[block]byte)(b), &factors)
	}
	return crc32.Update(crc, castagnoli, b)
}

// sumBlock is ^crc32.Update(^crc, castagnoli, b[:]). It folds the first half by carry-less multiplication while the CRC32
// instruction takes the other in four runs, and prefetches the next block.
//
//go:noescape
func sumBlock(crc uint32, b *[block]byte, factors *[3]uint64) uint32

func hasVPCLMULQDQ() bool
