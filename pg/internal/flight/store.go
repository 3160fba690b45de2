//go:build !amd64 || race

package flight

import "sync/atomic"

// put stores a word for who reads it with Load, after all stores before it.
func storeRelease(w *atomic.Uint64, x uint64) { w.Store(x) }
