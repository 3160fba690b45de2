// Package long tells tests whether they run with the build tag long, which make test-long sets.
//
// Test files do not carry that tag themselves. So make test compiles and lints them together with the short tests.
package long

import "testing"

// Only skips the test unless the tag is set.
func Only(t testing.TB) {
	if !Enabled {
		t.Helper()
		t.Skip("needs -tags long")
	}
}
