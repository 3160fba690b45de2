package history

import (
	"slices"
	"strings"
)

// checkProbation checks that a joiner's mistake costs only the joiner, and that it is found in time (P11). All
// other calls before a Clash match, so no mismatch or deadlock may fail a group or abort a process.
func (c *Checker) checkProbation() {
	r := c.run
	if !slices.ContainsFunc(r.Faults, func(d Fault) bool { return d.What == Mistake }) {
		return
	}
	clash := c.clashTime()
	for p := range r.Procs {
		i := slices.IndexFunc(r.Procs[p].Events, func(e Event) bool {
			aborted := strings.Contains(e.Why, "aborted") && strings.Contains(e.Why, ": mismatch: ")
			return aborted && e.Time < clash || strings.Contains(e.Why, "deadlock: ")
		})
		if i >= 0 {
			c.violate("P11", []Ref{{p, i}}, "%s pays for a joiner's mistake: %s", c.who(p), r.Procs[p].Events[i].Why)
		}
	}
	for _, d := range r.Faults {
		if d.What != Mistake || d.Until == 0 || r.Probation == 0 {
			continue
		}
		if took, limit := d.Until-d.Time, c.probationLimit(d.Time, d.Until); took > limit {
			c.violate("P11", nil, "%s is evicted %d ms after its mistake, at most %d were promised",
				c.who(d.Proc), took/1e6, limit/1e6)
		}
	}
}

// probationLimit returns how long a mistake may last between two times. Each fault meanwhile may start the search
// again. The limit does not depend on the operations' timeout.
func (c *Checker) probationLimit(from, to int64) (limit int64) {
	r := c.run
	for _, d := range r.Faults {
		until := max(d.Until, d.Time)
		if d.Time > to || until < from-r.Detect {
			continue
		}
		limit += r.Probation + r.Detect
		if d.What != Mistake {
			limit += until - d.Time
		}
	}
	return limit
}
