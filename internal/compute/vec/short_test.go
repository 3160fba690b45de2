//go:build !long

package vec

const long = false
