package region

import "unsafe"

const pointerBytes = int(unsafe.Sizeof(uintptr(0)))

// Address returns the address of the table's page directory, from which a View in another process reads the table.
func (t *Table) Address() uint64 { return uint64(uintptr(unsafe.Pointer(t.pages))) }

// A View relies on this size.
var _ [slotBytes]byte = [unsafe.Sizeof(slot{})]byte{}
