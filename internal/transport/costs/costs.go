// Package costs measures what plans are chosen by, in a few milliseconds, and caches it for the processes of the host.
package costs

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
)

// A measurement has 0 for what could not be measured.
type measurement struct {
	Costs     plan.Costs `json:"costs"`
	Missing   []string   `json:"missing"`   // what, and why
	Disturbed bool       `json:"disturbed"` // other work wanted the cores
}

// tmp is not TMPDIR, which is often of one job, or on a file system of many hosts.
var tmp = "/tmp"

var process struct {
	sync.Mutex
	entry
	source string
}

var noAffinity atomic.Bool

// NoAffinity has this process measure wherever the kernel runs its threads, without sched_setaffinity. Switch may then be no more than
// the cost of a yield.
func NoAffinity() { noAffinity.Store(true) }

func pins() bool { return !noAffinity.Load() }

// on runs f on a core, if that may be chosen.
func on(core int, f func()) {
	if pins() {
		host.On(core, f)
	} else {
		f()
	}
}

// Host is what this host costs, but for Wire, and where that comes from. What cannot be measured is 0 or, for Switch, a
// typical value, and source says why.
// Two processes may get different numbers: who must choose alike has to agree on them.
func Host() (c plan.Costs, source string) {
	process.Lock()
	defer process.Unlock()
	if process.source == "" || process.Disturbed && !process.fresh() {
		process.entry, process.source = hostCache(tmp).get(measure, false)
	}
	return withWaits(process.Costs), process.source
}

// typicalSwitch is in nanoseconds.
const typicalSwitch = 3000

// withWaits makes waiting cost something. On busy cores neither Hop nor Switch may be measured, and algorithms with more hops would
// then be chosen for the smallest operations.
func withWaits(c plan.Costs) plan.Costs {
	c.Switch = cmp.Or(c.Switch, typicalSwitch)
	return c
}

// Measure is Host without what is cached, which it replaces. The error says what was not measured; the rest is valid.
func Measure() (plan.Costs, error) {
	process.Lock()
	defer process.Unlock()
	process.entry, process.source = hostCache(tmp).get(measure, true)
	if len(process.Missing) > 0 {
		return withWaits(process.Costs), errors.New("costs: " + strings.Join(process.Missing, "; "))
	}
	return process.Costs, nil
}

// get reads the cache, or measures and fills it. Of those who come at once one measures, and the others leave it the cores.
func (c cache) get(measure func() measurement, anew bool) (e entry, source string) {
	dir, err := c.open()
	if err == nil {
		defer dir.Close()
		cached := func() bool {
			e = c.read(dir)
			return !anew && e.fresh()
		}
		defer lock(dir, c.patience, cached)()
		if cached() {
			return e, e.describe("cached in " + c.path())
		}
	}
	begin := time.Now()
	e = entry{measurement: measure(), Boot: c.boot, At: time.Now()}
	source = fmt.Sprintf("measured in %.0f ms", e.At.Sub(begin).Seconds()*1e3)
	// A loopback that is down says nothing of other network namespaces.
	if err == nil && e.Costs.Message > 0 {
		err = c.write(dir, e)
	}
	if source = e.describe(source); err != nil {
		source += "; not cached: " + err.Error()
	}
	return e, source
}

func (m measurement) describe(source string) string {
	if m.Disturbed {
		source += ", while the cores were busy"
	}
	return strings.Join(append([]string{source}, m.Missing...), "; ")
}
