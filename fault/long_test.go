//go:build long

package fault

const long = true
