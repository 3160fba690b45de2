package ep

import (
	"slices"

	"github.com/serry-project/serry/ep/route"
)

// placeByDefault sets the default placement if the Config has Replicas and no Placement. It ignores an invalid Config, which Validate
// reports later.
//
// The placement uses the host on which each rank first started. A placement that used the current members' hosts could differ between
// ranks, because ranks learn of losses at different times, and a replacement may start on another host.
func (c *Config) placeByDefault(g Group) {
	if c.Placement != nil || c.Replicas == 0 {
		return
	}
	hosts := make([]uint64, g.Size())
	if port := portBehind(g); port != nil {
		copy(hosts, port.Hosts())
	}
	_, private := g.(*privateGroup)
	c.placeOn(hosts, private)
}

// placeOn sets the default placement for ranks on these hosts. A Buffer from Open must not prefer hosts, because its rows are limited.
func (c *Config) placeOn(hosts []uint64, mayPrefer bool) {
	c.Placement, _ = route.AcrossHosts(c.Experts, hosts, c.Replicas)
	if mayPrefer && c.Placement != nil && c.Replicas > 1 && c.toleratesAnyReplica() {
		c.Placement.PreferHosts(hosts, route.All(len(hosts)), nil)
	}
}

// toleratesAnyReplica reports whether the choice among an expert's replicas can neither change a bit nor exceed MaxRows. BlockRows
// must not count, because it may differ between ranks, and their placements must not.
func (c *Config) toleratesAnyReplica() bool {
	return c.Layout != PerRank && c.MaxRows == 0
}

// coverage reports the experts that have no live replica, in the log and in the metrics. Most policies leave such experts out
// without an error, so an operator would not learn of them otherwise.
type coverage struct {
	port    port         // nil if the group is the caller's own implementation, which has no log or metrics
	active  route.Ranks  // the active ranks at the last call of examine
	logged  map[int]bool // the missing experts that have been logged since a rank last joined
	counted int          // the number of missing experts that this Buffer has added to the metric
}

// examine returns the number of missing experts, and logs those that are new.
func (c *coverage) examine(p *route.Placement, active route.Ranks) int {
	if joined := active.Minus(c.active); !joined.Empty() {
		clear(c.logged)
	}
	c.active = active
	missing := p.Lost(active)
	count := len(missing)
	missing = slices.DeleteFunc(missing, func(e int) bool { return c.logged[e] })
	if len(missing) == 0 || c.port == nil {
		return count
	}
	if c.logged == nil {
		c.logged = map[int]bool{}
	}
	for _, e := range missing {
		c.logged[e] = true
	}
	c.port.Log().Warn("experts have no live replica, so their tokens get incomplete output or an error: restart the lost ranks",
		"experts", missing, "active_ranks", active.Slots())
	return count
}

// count sets the number of missing experts that this Buffer adds to the metric.
func (c *coverage) count(missing int) {
	if missing != c.counted && c.port != nil {
		c.port.CountMissingExperts(missing - c.counted)
		c.counted = missing
	}
}
