package collectives

import "unsafe"

// overlap reports whether two buffers share memory.
func overlap(a, b []byte) bool {
	if len(a) == 0 || len(b) == 0 {
		return false
	}
	p, q := uintptr(unsafe.Pointer(&a[0])), uintptr(unsafe.Pointer(&b[0]))
	return p < q+uintptr(len(b)) && q < p+uintptr(len(a))
}

// offsetIn returns the offset at which b begins in mem, or -1 if b does not lie in mem.
func offsetIn(mem, b []byte) int {
	p, q := uintptr(unsafe.Pointer(unsafe.SliceData(mem))), uintptr(unsafe.Pointer(unsafe.SliceData(b)))
	if q < p || q-p > uintptr(len(mem)) || uintptr(len(b)) > uintptr(len(mem))-(q-p) {
		return -1
	}
	return int(q - p)
}
