//go:build !long

package bench

const long = false
