//go:build !amd64 || race

package flight

import "sync/atomic"

// storeRelease stores a word so that a goroutine that loads it also sees all earlier stores.
func storeRelease(w *atomic.Uint64, x uint64) { w.Store(x) }
