package cma

import "unsafe"

// Addr returns the address at which other processes can read b. b must not be on a goroutine's stack, because stacks move.
func Addr(b []byte) uint64 { return uint64(uintptr(unsafe.Pointer(unsafe.SliceData(b)))) }
