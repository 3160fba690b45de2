package knob

import (
	"os"
	"strings"
	"sync/atomic"
)

// given is the environment that From was called with, or nil.
var given atomic.Pointer[[]string]

// From makes all knobs read the given "NAME=value" list from now on. Inside libserry.so.0, Go knows only the environment that the process
// started with, and the program may have changed it since, for example through Python's os.environ.
func From(environ []string) { given.Store(&environ) }

func environ() []string {
	if e := given.Load(); e != nil {
		return *e
	}
	return os.Environ()
}

func getenv(name string) string {
	e := given.Load()
	if e == nil {
		return os.Getenv(name)
	}
	for _, s := range *e {
		if n, value, _ := strings.Cut(s, "="); n == name {
			return value
		}
	}
	return ""
}
