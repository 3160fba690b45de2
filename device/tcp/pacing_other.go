//go:build !linux

package tcp

func congestion(int, bool) string { return "" }
