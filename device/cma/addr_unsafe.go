package cma

import "unsafe"

// Addr is where others read b, which must not lie on a goroutine's stack: that moves.
func Addr(b []byte) uint64 { return uint64(uintptr(unsafe.Pointer(unsafe.SliceData(b)))) }
