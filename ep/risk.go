package ep

import (
	"github.com/serry-project/serry/ep/internal/risk"
	"github.com/serry-project/serry/ep/route"
)

// riskReporter tells operators whether a Buffer can lose one more rank or host. A placement is made for the
// hosts on which the ranks first ran, so a replacement on another host can silently weaken it.
type riskReporter struct {
	watch   risk.Watch
	members []risk.Member // scratch
	counted risk.Experts  // what this Buffer has added to the metric
}

// examine returns the experts at risk in a version of the group, and warns if replacements have not restored
// the placement's protection.
func (r *riskReporter) examine(port port, p *route.Placement, version uint64) risk.Experts {
	if port == nil {
		return risk.Experts{}
	}
	r.members = r.members[:0]
	for _, m := range port.Blocks().Members(version) {
		r.members = append(r.members, risk.Member{Rank: m.Rank, Incarnation: m.Inc, Host: m.Host})
	}
	if len(r.members) == 0 { // the version is over, and the step will be planned again
		return r.counted
	}
	v := r.watch.Examine(p, version, r.members, port.Hosts())
	if len(v.Moved) > 0 {
		port.Log().Warn("a replacement has put all replicas of some experts on one host, so they would "+
			"be lost with it: restart the moved ranks on another host, or change the placement",
			"moved_ranks", v.Moved, "experts_at_risk", v.Host)
	}
	if len(v.Vacant) > 0 {
		port.Log().Warn("a rank has joined, but one more loss would still leave experts without a "+
			"replica: replace the other lost ranks too",
			"lost_ranks", v.Vacant, "experts_at_risk", v.Host)
	}
	return v.Experts
}

// count sets what this Buffer adds to the metric.
func (r *riskReporter) count(port port, now risk.Experts) {
	if now != r.counted {
		port.CountExpertsAtRisk(now.Rank-r.counted.Rank, now.Host-r.counted.Host)
		r.counted = now
	}
}
