package route

import (
	"slices"

	"github.com/serry-project/serry/ep/internal/tally"
)

// PreferHosts sets p.Hosts if that keeps rows on their hosts, and gives the busiest rank no more of them. It reports whether it did.
//
// The prediction assumes that all active ranks have equally many tokens, which choose the experts in proportion to loads. If loads is nil
// or all zeros, they choose them equally often. It uses only integers, so all ranks decide alike.
func (p *Placement) PreferHosts(hosts []uint64, active Ranks, loads []int64) bool {
	if len(hosts) != p.Ranks || len(loads) != 0 && len(loads) != p.Experts {
		return false
	}
	if !slices.ContainsFunc(loads, func(n int64) bool { return n > 0 }) {
		loads = nil
	}
	sources := tally.New(active, p.Ranks, hosts)
	before, after, keepsRows := make([]int64, p.Ranks), make([]int64, p.Ranks), false
	for e, holders := range p.Replicas {
		load, shares := int64(1), []int(nil)
		if loads != nil {
			load = loads[e]
		}
		if p.Shares != nil {
			shares = p.Shares[e]
		}
		rule := tally.Rule{Spread: p.Spread, PrimaryOnly: p.PrimaryOnly}
		plain, plainLocal := sources.Count(e, holders, rule, shares)
		rule.PreferHosts = true
		near, nearLocal := sources.Count(e, holders, rule, shares)
		for i, rank := range holders {
			before[rank] += load * int64(plain[i])
			after[rank] += load * int64(near[i])
		}
		keepsRows = keepsRows || nearLocal > plainLocal
	}
	if !keepsRows || slices.Max(after) > slices.Max(before) {
		return false
	}
	p.Hosts = slices.Clone(hosts)
	return true
}
