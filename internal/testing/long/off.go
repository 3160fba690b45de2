//go:build !long

package long

// Enabled says that tests run every case and repetition.
const Enabled = false
