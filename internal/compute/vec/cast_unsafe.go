package vec

import "unsafe"

type number interface{ float | integer }

type float interface{ ~float32 | ~float64 }

type integer interface {
	~int8 | ~int16 | ~int32 | ~int64 | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// view reinterprets b as a slice of T, and ignores a partial element at the end. b need not be aligned: all little-endian machines that Go
// supports can load and store at any address, and package unsafe requires alignment only for types with pointers.
func view[T any](b []byte) []T {
	var v T
	n := len(b) / int(unsafe.Sizeof(v))
	if n == 0 {
		return nil // -race rejects a *T that points to fewer bytes than a T has
	}
	return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(b))), n)
}

// bytesOf reinterprets a slice of words as bytes.
func bytesOf(v []uint64) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(v))), len(v)*8)
}
