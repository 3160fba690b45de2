package vec

import "unsafe"

type number interface{ float | integer }

type float interface{ ~float32 | ~float64 }

type integer interface {
	~int8 | ~int16 | ~int32 | ~int64 | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// view sees b as elements of T, as many as there are whole. They need not be aligned: the little-endian machines that Go
// knows load and store any address, and unsafe has rules only for types with pointers.
func view[T any](b []byte) []T {
	var v T
	n := len(b) / int(unsafe.Sizeof(v))
	if n == 0 {
		return nil // a pointer to a T that is larger than b is refused by -race
	}
	return unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(b))), n)
}

// bytesOf sees words as bytes.
func bytesOf(v []uint64) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(v))), len(v)*8)
}
