//go:build !race

// Package race tells tests whether the race detector is on. It makes them ten times slower, and adds allocations.
package race

// Enabled says that the race detector is on.
const Enabled = false
