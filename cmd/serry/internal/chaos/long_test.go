//go:build long

package chaos

// long is set by make test-long, which runs every scenario and more faults.
const long = true
