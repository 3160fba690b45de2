//go:build amd64 && !noasm

package wire

import "unsafe"

// streamBlocks does the work of Stream for the prefix that the assembly kernel can handle, and returns that prefix's length.
func streamBlocks(crc uint32, dst, src []byte) (uint32, int) {
	if vectorBytes == 0 || len(src) < crcLeast {
		return crc, 0
	}
	head := copy(dst[:-uintptr(unsafe.Pointer(&dst[0]))%64], src)
	crc = update(crc, src[:head])
	n := (len(src) - head) / crcBlock * crcBlock
	dst, src = dst[head:][:n], src[head:]
	if vectorBytes == 32 {
		return ^crcStream256(^crc, &dst[0], &src[0], n), head + n
	}
	return ^crcStream128(^crc, &dst[0], &src[0], n), head + n
}
