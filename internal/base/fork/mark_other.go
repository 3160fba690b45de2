//go:build !linux

package fork

// Mark does nothing here: the library is for Linux.
func Mark(int) {}
