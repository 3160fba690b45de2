package wire

// Checksum continues the CRC32C crc (0 to start) with b.
func Checksum(crc uint32, b []byte) uint32 { return update(crc, b) }

// Stream is Checksum of src, and copies it to dst in the same pass. It writes past the caches where the machine can. The two are
// equally long, and do not overlap.
func Stream(crc uint32, dst, src []byte) uint32 {
	crc, done := streamBlocks(crc, dst, src)
	copy(dst[done:], src[done:])
	return update(crc, src[done:])
}
