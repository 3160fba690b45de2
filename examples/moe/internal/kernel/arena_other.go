//go:build !linux

package kernel

// mapMemory leaves the matrices on the Go heap.
func (a *Arena) mapMemory(int) error { return nil }

// Release does nothing: the memory stays with the process.
func Release([]byte) {}
