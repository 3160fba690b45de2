package ep

import (
	"slices"

	"github.com/serry-project/serry/ep/internal/risk"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// metrics tells operators about a Buffer's experts, in the log and in the process's metrics: which are missing, which
// depend on one rank or host, and how long they compute.
type metrics struct {
	group   *pg.Group        // nil if the Group is the caller's own implementation, which has no log or metrics
	work    epport.WorkMeter // nil if the group has none
	counted exposure         // what this Buffer has added to the metrics

	active  route.Ranks  // the active ranks at the last call of logMissing
	logged  map[int]bool // the missing experts that have been logged since a rank last joined
	watch   risk.Watch
	members []risk.Member // scratch
}

// exposure counts the experts that have no live replica, and those that one more loss would leave without.
type exposure struct {
	missing int
	atRisk  risk.Experts
}

// examine returns the exposure in a version of the group, and warns of what is new.
func (m *metrics) examine(cfg *Config, active route.Ranks, version uint64) (e exposure) {
	if m.group == nil {
		return e
	}
	e.atRisk = m.logRisk(cfg.Placement, version)
	if !cfg.Quiet {
		e.missing = m.logMissing(cfg.Placement, active)
	}
	return e
}

// count sets what this Buffer adds to the metrics.
func (m *metrics) count(now exposure) {
	if old := m.counted; now != old {
		m.group.Internal(portKey).CountExperts(now.missing-old.missing, now.atRisk.Rank-old.atRisk.Rank, now.atRisk.Host-old.atRisk.Host)
		m.counted = now
	}
}

func (m *metrics) warn(text string, args ...any) {
	if m.group != nil {
		m.group.Internal(portKey).Log().Warn(text, args...)
	}
}

// logMissing returns the number of missing experts, and logs those that are new. Most policies leave such experts out
// without an error, so an operator would not learn of them otherwise.
func (m *metrics) logMissing(p *route.Placement, active route.Ranks) int {
	if joined := active.Minus(m.active); !joined.Empty() || m.logged == nil {
		m.logged = map[int]bool{}
	}
	m.active = active
	missing := p.Lost(active)
	count := len(missing)
	missing = slices.DeleteFunc(missing, func(e int) bool { return m.logged[e] })
	for _, e := range missing {
		m.logged[e] = true
	}
	if len(missing) > 0 {
		m.warn("experts have no live replica, so their tokens get incomplete output or an error: load them again, or restart the lost ranks",
			"experts", missing, "active_ranks", active.Slots())
	}
	return count
}

// logRisk returns the experts at risk, and warns if replacements have not restored the placement's protection. A
// placement is made for the hosts on which the ranks first ran, so a replacement on another host can silently weaken it.
func (m *metrics) logRisk(p *route.Placement, version uint64) risk.Experts {
	port := m.group.Internal(portKey)
	m.members = m.members[:0]
	for _, x := range port.Blocks().Members(version) {
		m.members = append(m.members, risk.Member{Rank: x.Rank, Incarnation: x.Inc, Host: x.Host})
	}
	if len(m.members) == 0 { // the version is over, and the step will be planned again
		return m.counted.atRisk
	}
	v := m.watch.Examine(p, version, m.members, port.Hosts())
	if len(v.Moved) > 0 {
		m.warn("a replacement has put all replicas of some experts on one host, so they would "+
			"be lost with it: restart the moved ranks on another host, or change the placement",
			"moved_ranks", v.Moved, "experts_at_risk", v.Host)
	}
	if len(v.Vacant) > 0 {
		m.warn("a rank has joined, but one more loss would still leave experts without a "+
			"replica: replace the other lost ranks too",
			"lost_ranks", v.Vacant, "experts_at_risk", v.Host)
	}
	return v.Experts
}

// The experts' time is from the return of the program's last StartDispatch, Recv, StartCombine or Result, of
// any step, to the call of StartCombine. Work that is overlapped with a half ends with one of those calls, so
// it does not count. Steps on a GPU are not measured, because their experts run after the call.

// startWork records that the program has got a step's rows.
func (m *metrics) startWork(s *stepState) {
	if m.work != nil && !s.working && !s.b.cfg.GPU {
		s.working = true
		m.work.Hold(1)
	}
}

// endWork undoes startWork, if it was called.
func (m *metrics) endWork(s *stepState) {
	if s.working {
		s.working = false
		m.work.Hold(-1)
	}
}

// countWork records that the program has computed a step's rows.
func (m *metrics) countWork(s *stepState) {
	if s.working && !s.poisoned() {
		m.work.Computed(len(s.in.entries), s.in.busiestExpert())
	}
	m.endWork(s)
}

// resumeWork ends a call of a step.
func (m *metrics) resumeWork() {
	if m.work != nil {
		m.work.Resume()
	}
}

// busiestExpert returns the expert with the most rows, or -1, or epport.OneSource. A Quiet program has its own
// numbers for experts.
func (in *inbound) busiestExpert() int {
	expert, most, rows := -1, int32(0), len(in.entries)
	for i, n := range in.counts {
		if n > most {
			expert, most = in.b.residents[i], n
		}
	}
	standsOut := 4*(int(most)-rows/max(len(in.counts), 1)) > rows // it adds a third to the rank's rows
	for r := 0; r < len(in.sources) && !standsOut; r++ {
		if sent := &in.sources[r].entries; 3*int(sent.to-sent.from) > 2*rows {
			return epport.OneSource
		}
	}
	if in.b.cfg.Quiet {
		return -1
	}
	return expert
}
