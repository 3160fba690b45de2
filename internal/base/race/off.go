//go:build !race

// Package race tells tests whether the race detector watches: it makes them ten times slower, and allocates.
package race

// Enabled says that the race detector is on.
const Enabled = false
