package gpu

import "unsafe"

// Address returns the address of b's first byte.
func Address(b []byte) uint64 { return uint64(uintptr(unsafe.Pointer(unsafe.SliceData(b)))) }

// Bytes returns the n bytes at an address outside Go's heap. If that is device memory, reading or writing an element crashes.
func Bytes(address uint64, n int) []byte {
	if address == 0 {
		return nil
	}
	return unsafe.Slice((*byte)(unsafe.Add(nil, address)), n)
}

var escape struct {
	never bool
	to    []byte
}

// fixedAddress is like Address, for memory that the driver still uses after the call has returned. It makes b escape to the heap, because a
// goroutine's stack may move.
func fixedAddress(b []byte) uint64 {
	if escape.never {
		escape.to = b
	}
	return Address(b)
}
