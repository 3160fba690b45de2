package rdmatest

import "unsafe"

// bytesAt returns the memory at a virtual address, which the caller keeps alive.
//
//go:nocheckptr
func bytesAt(addr uint64, n uint32) []byte {
	return unsafe.Slice((*byte)(unsafe.Add(nil, addr)), n)
}
