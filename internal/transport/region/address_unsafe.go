package region

import "unsafe"

const pointerBytes = int(unsafe.Sizeof(uintptr(0)))

// Address is where a View finds the table in this process's memory.
func (t *Table) Address() uint64 { return uint64(uintptr(unsafe.Pointer(t.pages))) }

// A View relies on this size.
var _ [slotBytes]byte = [unsafe.Sizeof(slot{})]byte{}
