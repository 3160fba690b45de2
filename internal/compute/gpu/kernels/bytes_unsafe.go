package kernels

import "unsafe"

// bytesOf returns the bytes of a parameter struct, without a copy.
func bytesOf[T reduceParams | rowsParams | moveParams | sumParams | laneParams](p *T) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(p)), unsafe.Sizeof(*p))
}

// sliceBytes returns the bytes of a slice, without a copy.
func sliceBytes[T uint64 | uint32 | int32 | float32](s []T) []byte {
	var element T
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(s))), len(s)*int(unsafe.Sizeof(element)))
}
