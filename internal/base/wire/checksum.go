package wire

// Checksum continues the CRC32C crc (0 to start) with b.
func Checksum(crc uint32, b []byte) uint32 { return update(crc, b) }

// Stream computes the Checksum of src, and copies src to dst in the same pass. It uses non-temporal stores where the machine has them. The
// two slices must have equal lengths, and must not overlap.
func Stream(crc uint32, dst, src []byte) uint32 {
	crc, done := streamBlocks(crc, dst, src)
	copy(dst[done:], src[done:])
	return update(crc, src[done:])
}
