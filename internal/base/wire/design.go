package wire

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// serry has its own CRC32C. hash/crc32 uses only the CRC32 instruction. Ours gives half of the bytes to carry-less multiplication and
// prefetches. With VPCLMULQDQ a 256 KiB frame takes 6.5 µs instead of 11 from cache, and 17 instead of 34 from memory. On a Xeon
// without it, the same kernel with 128-bit vectors takes 11 µs instead of 16, and 34 instead of 58. Rejected: klauspost/crc32, whose
// faster path needs AVX-512 and is disabled for this polynomial.
//
// A frame's length has its own check bits. The checksum is verified only when the payload has arrived. With a corrupt length, the
// reader would wait for bytes that never come, until the peer was taken for dead.
