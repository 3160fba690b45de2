package ep

import "unsafe"

// The view below is of the machine's byte order; ranks of different byte orders are refused by the frame header.

// bytesOf is the memory of s.
func bytesOf[T float32 | uint16 | uint64](s []T) []byte {
	if len(s) == 0 {
		return nil
	}
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(s))), len(s)*int(unsafe.Sizeof(s[0])))
}
