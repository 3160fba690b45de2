//go:build !long

package serve

const long = false
