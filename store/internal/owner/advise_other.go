//go:build !linux

package owner

func advise([]byte) {}
