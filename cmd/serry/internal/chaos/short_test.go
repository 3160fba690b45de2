//go:build !long || race

package chaos

const long = false
