//go:build amd64 && !race

package flight

import (
	"sync/atomic"
	"unsafe"
)

// storeRelease stores a word so that a goroutine that loads it also sees all earlier stores. On amd64 a plain store does that. The store of
// package atomic is a locked instruction there, which also orders later loads and costs three times as much.
func storeRelease(w *atomic.Uint64, x uint64) { *(*uint64)(unsafe.Pointer(w)) = x }
