//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import "unsafe"

// sizeBytes is the length of the size field with which each struct of serry.h begins. The field keeps older and newer versions of the
// header compatible: the library reads and writes only the prefix that both versions have.

const sizeBytes = 4

var errSize = refuse(C.SERRY_ERR_ARGUMENT, "a struct has no size: begin each with SERRY_INIT")

// read returns a copy of the program's struct in the current version's layout. Fields that the program's version lacks are zero. For NULL
// it returns the zero struct.
func read[T any](p *T) (v T, err error) {
	if p == nil {
		return v, nil
	}
	size := uintptr(*(*uint32)(unsafe.Pointer(p)))
	if size <= sizeBytes {
		return v, errSize
	}
	if size == unsafe.Sizeof(v) {
		return *p, nil
	}
	copyBytes(unsafe.Pointer(&v), unsafe.Pointer(p), min(size, unsafe.Sizeof(v)))
	return v, nil
}

// sized returns an error if an output struct's size field is not set. p may be NULL.
func sized[T any](p *T) error {
	if p != nil && *(*uint32)(unsafe.Pointer(p)) <= sizeBytes {
		return errSize
	}
	return nil
}

// write copies *v to the program's struct, as far as that reaches, and leaves its size field unchanged. It does nothing if p is NULL or its
// size is not set.
func write[T any](p *T, v *T) {
	if p == nil || sized(p) != nil {
		return
	}
	size := uintptr(*(*uint32)(unsafe.Pointer(p)))
	copyBytes(unsafe.Add(unsafe.Pointer(p), sizeBytes), unsafe.Add(unsafe.Pointer(v), sizeBytes), min(size, unsafe.Sizeof(*v))-sizeBytes)
}

func copyBytes(to, from unsafe.Pointer, n uintptr) {
	copy(unsafe.Slice((*byte)(to), n), unsafe.Slice((*byte)(from), n))
}

// array returns a slice of n elements of type T over the program's memory.
func array[T, C any](p *C, n int) []T { return unsafe.Slice((*T)(unsafe.Pointer(p)), n) }

// given returns an error if the argument p is NULL.
func given[T any](function, argument string, p *T) error {
	if p == nil {
		return refuse(C.SERRY_ERR_ARGUMENT, "%s: %s is NULL", function, argument)
	}
	return nil
}

// first returns the first error that is not nil.
func first(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}
