//go:build long

package vec

// long is set by make test-long, which runs every case and repetition.
const long = true
