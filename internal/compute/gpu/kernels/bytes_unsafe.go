package kernels

import "unsafe"

// bytesOf is the memory of a parameter struct.
func bytesOf[T reduceParams | rowsParams | sumParams](p *T) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(p)), unsafe.Sizeof(*p))
}

// sliceBytes is the memory of a list.
func sliceBytes[T uint64 | uint32 | int32 | float32](s []T) []byte {
	var element T
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(s))), len(s)*int(unsafe.Sizeof(element)))
}
