package ep

import "unsafe"

// The functions below reinterpret memory in the machine's byte order. That is safe between hosts, because the frame header rejects a peer
// with a different byte order.

// bytesOf views s as bytes, without a copy.
func bytesOf[T float32 | uint16 | int32 | int64 | uint64](s []T) []byte {
	if len(s) == 0 {
		return nil
	}
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(s))), len(s)*int(unsafe.Sizeof(s[0])))
}

// As views memory as elements of type T, without a copy: uint16 for BF16 and F16, byte for FP8.
func As[T float32 | uint16 | byte | int32 | int64](b []byte) []T {
	if len(b) == 0 {
		return nil
	}
	var x T
	return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(b))), len(b)/int(unsafe.Sizeof(x)))
}
