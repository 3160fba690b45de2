//go:build !linux

package slab

func useHugePages([]byte) {}
