//go:build !linux

package region

// Accessible cannot tell here whether b is mapped.
func Accessible(b []byte, write bool) bool { return true }
