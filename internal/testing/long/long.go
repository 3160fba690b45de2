// Package long tells tests whether they run with the build tag long, which make test-long sets.
//
// Test files do not carry that tag themselves, so make test compiles and lints the long tests with the short ones.
package long

import "testing"

// Only skips the test unless the tag is set.
func Only(t testing.TB) {
	if !Enabled {
		t.Helper()
		t.Skip("needs -tags long")
	}
}
