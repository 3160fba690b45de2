//go:build !linux

package discover

// NodesOf returns nothing: only Linux locates pages.
func NodesOf([]byte) []int { return nil }
