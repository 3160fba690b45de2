// Package costs measures the host's costs by which collective algorithms are chosen (plan.Costs). That takes a few milliseconds, and the
// result is cached for all processes of the host.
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

// A measurement is the result of measuring the host. A cost that could not be measured is 0.
type measurement struct {
	Costs     plan.Costs `json:"costs"`
	Missing   []string   `json:"missing"`   // the costs that could not be measured, with the reasons
	Disturbed bool       `json:"disturbed"` // other work was competing for the cores
}

// tmp holds the cache directory. It ignores TMPDIR, which is often private to one job, or on a file system that many hosts share.
var tmp = "/tmp"

var process struct {
	sync.Mutex
	entry
	source string
}

var noAffinity atomic.Bool

// NoAffinity makes this process measure without sched_setaffinity, on whichever cores the kernel chooses. Switch may then measure only the
// cost of a yield.
func NoAffinity() { noAffinity.Store(true) }

func pins() bool { return !noAffinity.Load() }

// on runs f on the given core, or on any core after NoAffinity.
func on(core int, f func()) {
	if pins() {
		host.On(core, f)
	} else {
		f()
	}
}

// Host returns this host's costs, except for Wire, and a description of their source. A cost that cannot be measured is 0 (a typical value
// for Switch), and source says why. Two processes may get different numbers, so ranks that must choose the same plan have to agree on one
// set.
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

// withWaits gives Switch a typical value if it was not measured. On busy cores both Hop and Switch may be missing. Waiting would then seem
// free, and algorithms with more hops would be chosen for the smallest operations.
func withWaits(c plan.Costs) plan.Costs {
	c.Switch = cmp.Or(c.Switch, typicalSwitch)
	return c
}

// Measure is like Host, but always measures, and updates the cache. The error lists the costs that were not measured; the others are valid.
func Measure() (plan.Costs, error) {
	process.Lock()
	defer process.Unlock()
	process.entry, process.source = hostCache(tmp).get(measure, true)
	if len(process.Missing) > 0 {
		return withWaits(process.Costs), errors.New("costs: " + strings.Join(process.Missing, "; "))
	}
	return process.Costs, nil
}

// get reads the cache, or measures and fills it. If several processes call it at once, one measures while the others sleep.
func (c cache) get(measure func() measurement, anew bool) (e entry, source string) {
	dir, err := c.open()
	if err == nil {
		defer dir.Close()
		cached := func() bool {
			e = c.read(dir)
			return !anew && e.fresh()
		}
		defer lock(dir, c.lockTimeout, cached)()
		if cached() {
			return e, e.describe("cached in " + c.path())
		}
	}
	begin := time.Now()
	e = entry{measurement: measure(), Boot: c.boot, At: time.Now()}
	source = fmt.Sprintf("measured in %.0f ms", e.At.Sub(begin).Seconds()*1e3)
	// Do not cache a result without TCP costs. Loopback may be down only in this network namespace.
	if err == nil && e.Costs.Message > 0 {
		err = c.write(dir, e)
	}
	source = e.describe(source)
	if err != nil {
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
