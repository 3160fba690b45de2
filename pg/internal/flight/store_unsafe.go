//go:build amd64 && !race

package flight

import (
	"sync/atomic"
	"unsafe"
)

// put stores a word for who reads it with Load, after all stores before it. On amd64 that is any store; the one of package
// atomic is a locked instruction there, which also keeps the loads after it back, and costs three times as much.
func storeRelease(w *atomic.Uint64, x uint64) { *(*uint64)(unsafe.Pointer(w)) = x }
