//go:build !linux || !cgo

package gputest

const supported = false

func call(string, ...uint64) uint64 { return 0 }
