// Package broken selects which mutation of the production code is active in this process, for mutation testing. Only the files that
// mutate.Write generates, and the tests that are built with them, import it. Production code never does.
package broken

import (
	"flag"
	"fmt"
	"strings"
)

// Chosen is the number of the active mutation, or 0 for none. Set it with Choose before any mutated code runs.
var Chosen int

func init() {
	flag.Func("broken", "break the line of production code that mutate's table has under this `name`", Choose)
}

// Choose activates the named mutation, or none if name is empty.
func Choose(name string) error {
	if name == "" {
		Chosen = 0
		return nil
	}
	for i, n := range names {
		if n == name {
			Chosen = i + 1
			return nil
		}
	}
	if len(names) == 0 {
		return fmt.Errorf("broken: %q: this program was built without mutations: build it with -overlay", name)
	}
	return fmt.Errorf("broken: %q: this program has %s", name, strings.Join(names, ", "))
}
