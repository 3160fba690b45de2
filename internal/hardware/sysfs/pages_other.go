//go:build !linux

package sysfs

// NodesOf returns nothing: only Linux locates pages.
func NodesOf([]byte) []int { return nil }
