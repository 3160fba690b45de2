package mooncake

import (
	"fmt"
	"unsafe"
)

// maxAddress is beyond the user address space of every supported platform.
const maxAddress = 1 << 56

// memoryAt returns a slice over memory that the program owns, and that Go's garbage collector does not manage.
func memoryAt(addr, size uint64) ([]byte, error) {
	if addr == 0 || addr >= maxAddress || size > maxAddress-addr {
		return nil, fmt.Errorf("%w: %d bytes at %#x is not a range of local memory", ErrInvalid, size, addr)
	}
	word := uintptr(addr)
	return unsafe.Slice(*(**byte)(unsafe.Pointer(&word)), size), nil
}
