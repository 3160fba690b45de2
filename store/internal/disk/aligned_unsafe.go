package disk

import "unsafe"

func misalignment(b []byte) int { return int(uintptr(unsafe.Pointer(unsafe.SliceData(b))) % pageBytes) }

func aligned(b []byte) bool { return misalignment(b) == 0 }

// alignedBytes returns n bytes that start at a page.
func alignedBytes(n int) []byte {
	b := make([]byte, n+pageBytes)
	return b[(pageBytes-misalignment(b))%pageBytes:][:n:n]
}
