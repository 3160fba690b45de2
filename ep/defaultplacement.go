package ep

import "github.com/serry-project/serry/ep/route"

// placeByDefault sets the default placement if the Config has Replicas and no Placement. It ignores an invalid Config, which Validate
// reports later.
//
// The placement uses the host on which each rank first started. A placement that used the current members' hosts could differ between
// ranks, because ranks learn of losses at different times, and a replacement may start on another host.
func (c *bufferCore) placeByDefault(cfg *Config) {
	if cfg.Placement != nil || cfg.Replicas == 0 {
		return
	}
	hosts := make([]uint64, c.backend.Size())
	if c.group != nil {
		copy(hosts, c.group.Internal(portKey).Hosts())
	}
	cfg.placeOn(hosts, !c.limits.fixed)
}

// placeOn sets the default placement for ranks on these hosts. A Buffer whose rows are limited must not prefer hosts.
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
