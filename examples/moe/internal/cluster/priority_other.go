//go:build !linux

package cluster

// inBackground runs f. Only Linux has a priority for each thread.
func inBackground(f func()) { f() }
