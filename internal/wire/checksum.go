package wire

// Checksum continues the CRC32C crc (0 to start) with b.
func Checksum(crc uint32, b []byte) uint32 { return update(crc, b) }
