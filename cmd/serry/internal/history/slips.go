package history

import (
	"math"
	"slices"
	"strings"
)

// checkLayers checks that ranks complete a step together only if they are in the same layer (P12). rs are the
// returns from one operation. That also holds for a process which is lost afterwards.
func (c *Checker) checkLayers(rs []ret) {
	var last *Event
	for _, r := range rs {
		e := c.event(r.ref)
		if e.Op != Step || e.Outcome != OK {
			continue
		}
		if last != nil && last.Seq == e.Seq && last.N != e.N {
			c.violate("P12", []Ref{r.ref}, "%s completes %s in layer %d, and another rank in layer %d",
				c.who(r.ref.Proc), place(e), e.N, last.N)
		}
		last = e
	}
}

// worldGroup is the ID of the group in which a Clash happens.
const worldGroup = 1

// clashTime returns when established ranks began to make different calls, which may be never.
func (c *Checker) clashTime() int64 {
	if i := slices.IndexFunc(c.run.Faults, func(d Fault) bool { return d.What == Clash }); i >= 0 {
		return c.run.Faults[i].Time
	}
	return math.MaxInt64
}

// checkSlips checks that a Slip fails no group (P12, P13), and that a Clash fails on every rank (P14).
func (c *Checker) checkSlips() {
	slipped := slices.ContainsFunc(c.run.Faults, func(d Fault) bool { return d.What == Slip })
	clash := c.clashTime()
	for _, r := range c.rets {
		e, refs := c.event(r.ref), []Ref{r.ref}
		clashes := r.issuedAt >= clash && e.Op == Barrier && e.Group == worldGroup // a slow rank may be in an earlier one
		switch failed := slipped && e.Outcome == Failed; {
		case clashes && e.Outcome != Failed:
			c.violate("P14", refs, "%s returns from a mismatch with %s", c.who(r.ref.Proc), describe(e))
		case failed && strings.Contains(e.Why, "context canceled"):
			c.violate("P13", refs, "%s pays for a rank that has ended: %s", c.who(r.ref.Proc), e.Why)
		case failed && strings.Contains(e.Why, "deadlock: "), !slipped && e.Outcome == OutOfStep:
			c.violate("P12", refs, "%s fails, although most ranks agree: %s", c.who(r.ref.Proc), e.Why)
		}
	}
}
