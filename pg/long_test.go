//go:build long

package pg

const long = true
