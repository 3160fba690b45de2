package cuda

import "unsafe"

// As reinterprets device memory as elements of type T without accessing it, for pg.F32 and similar functions. Use uint16 for bf16 and f16.
func As[T float32 | float64 | complex64 | complex128 | int8 | int16 | int32 | int64 | uint16 | uint32 | uint64 | bool](b []byte) []T {
	var element T
	return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(b))), len(b)/int(unsafe.Sizeof(element)))
}
