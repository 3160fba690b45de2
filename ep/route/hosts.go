package route

import "slices"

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
	plain, near := *p, *p
	plain.Hosts, near.Hosts = nil, slices.Clone(hosts)
	before, after, keepsRows := make([]int64, p.Ranks), make([]int64, p.Ranks), false
	for e, holders := range p.Replicas {
		load := int64(1)
		if loads != nil {
			load = loads[e]
		}
		for src := active.Next(0); src >= 0 && src < p.Ranks && len(holders) > 0; src = active.Next(src + 1) {
			if from, to := plain.Owner(e, active, src), near.Owner(e, active, src); from >= 0 {
				before[from] += load
				after[to] += load
				keepsRows = keepsRows || near.shareHost(to, src) && !near.shareHost(from, src)
			}
		}
	}
	if !keepsRows || slices.Max(after) > slices.Max(before) {
		return false
	}
	p.Hosts = near.Hosts
	return true
}
