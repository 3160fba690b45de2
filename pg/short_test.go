//go:build !long

package pg

const long = false
