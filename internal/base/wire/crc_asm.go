//go:build amd64 && !noasm

package wire

import "hash/crc32"

//go:generate go -C ../../compute/vec/_asm run . -group crc -pkg wire -out ../../../base/wire/crc_amd64.s -stubs ../../../base/wire/crc_amd64.go

const (
	crcBlock = 256
	crcLeast = 2048 // below this size the kernel does not pay, because its last block is slow
)

var vectorBytes = crcVectorBytes()

// update is like crc32.Update. The assembly kernel cannot be preempted, which is harmless because no payload exceeds MaxPayload.
func update(crc uint32, b []byte) uint32 {
	if vectorBytes > 0 && len(b) >= crcLeast {
		n := len(b) - len(b)%crcBlock
		if vectorBytes == 32 {
			crc = ^crcBlocks256(^crc, &b[0], n)
		} else {
			crc = ^crcBlocks128(^crc, &b[0], n)
		}
		b = b[n:]
	}
	return crc32.Update(crc, castagnoli, b)
}
