//go:build !linux

package region

func advise([]byte, bool) {}

func commitHuge([]byte) bool { return false }
