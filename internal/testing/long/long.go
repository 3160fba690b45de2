// Package long tells tests whether they run with the build tag long, which make test-long sets.
//
// Test files do not carry that tag themselves, so make test compiles and lints the long tests with the short ones.
package long

import (
	"flag"
	"testing"

	"github.com/serry-project/serry/internal/base/race"
)

// Only skips the test unless the tag is set.
func Only(t testing.TB) {
	if !Enabled {
		t.Helper()
		t.Skip("needs -tags long")
	}
}

// Alone is Only for a test that needs the whole machine. It runs only if -run is its name, as in its own unit of
// make test-long.
func Alone(t testing.TB) {
	t.Helper()
	Only(t)
	if flag.Lookup("test.run").Value.String() != t.Name() {
		t.Skip("it needs the whole machine: run make test-long")
	}
}

// Slow skips the test under -short, which is for quick runs while one works. make race sets -short
// for another purpose, so the test still runs under the race detector.
func Slow(t testing.TB) {
	if testing.Short() && !race.Enabled {
		t.Helper()
		t.Skip("too slow for -short")
	}
}
