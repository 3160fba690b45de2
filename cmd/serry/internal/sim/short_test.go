//go:build !long

package sim

const long = false
