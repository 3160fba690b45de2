package elastic

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/pg"
)

// ErrIncompatible matches the errors of Sync about ranks whose Config or weights do not fit together.
var ErrIncompatible = errors.New("elastic: the ranks are incompatible")

type incompatible struct{ error }

func (incompatible) Is(target error) bool { return target == ErrIncompatible }

// Sync is a collective call between steps. It must follow each Boundary before the next step, also on the ranks that have just joined,
// because a new rank does not hold its predecessor's experts. A step that began before one call must end before the next.
//
// It is usually one small AllGather. Placements are computed and experts are copied in the background, and Sync
// waits for neither: it only agrees when to switch. If it returns *pg.RankLost, call it again after Resume. If ranks differ in
// their Config or their weights, it fails on all of them, unless the differing rank has just joined. In that case only that rank fails, and
// it must exit.
func (m *Manager) Sync(ctx context.Context) (Status, error) {
	if m.refusal != nil {
		return Status{}, m.refusal
	}
	m.store.gpu.follow(ctx)
	if err := m.store.freeRetired(); err != nil {
		return Status{}, fmt.Errorf("elastic: %w", err)
	}
	m.status.Changed = false
	m.drain.beforeSync()
	due, err := m.poll(ctx)
	switch {
	case err != nil:
	case due.regroup:
		err = m.update(ctx, due)
	case m.needsLoads:
		err = m.gatherLoads(ctx)
	case due.prepared:
		m.adopt(m.preparing.Load())
	case m.preparing != nil:
	case due.update:
		err = m.update(ctx, due)
	case due.reroute:
		err = m.reroute(ctx, slices.Clone(m.polled))
	}
	if err != nil {
		return Status{}, fmt.Errorf("elastic: %w", err)
	}
	m.drain.called = false
	m.status.Loading = due.loads && m.status.Missing > 0
	return m.status, nil
}

// update ends the current plan, and starts to compute the next arrangement. If the ranks have changed, a plain
// arrangement serves until then. It changes nothing unless all its collectives have succeeded.
func (m *Manager) update(ctx context.Context, due agenda) error {
	s, err := m.exchange(ctx, due.donor)
	if err != nil {
		return err
	}
	s.regrouped, s.examine = due.regroup || !s.roster.sameRanks(m.last.roster), due.examine
	m.worker.abandon(s.roster)
	m.last, m.preparing, m.self.rewritten, m.status.Busy = s, nil, false, true
	if s.regrouped {
		s.roster.grantDrains()
		for rank := range s.roster {
			m.status.Version = max(m.status.Version, s.roster[rank].version)
		}
		m.repairing = true
		m.install(&proposal{arrangement: arrange(s.roster, m.cfg.PrimaryOnly), differs: true, next: repair}, true)
	}
	m.needsLoads = s.regrouped || s.examine || anySlow(s.roster.speeds())
	if !m.needsLoads {
		m.propose()
	}
	return nil
}

// gatherLoads completes the last survey. It has a Sync of its own, so that no Sync takes long.
func (m *Manager) gatherLoads(ctx context.Context) error {
	loads := make([]int64, len(m.counts))
	if _, err := m.group.AllReduce(ctx, pg.I64(loads), pg.I64(m.counts), pg.Sum); err != nil {
		return err
	}
	recent, err := m.recentLoads(ctx, m.last.roster.speeds())
	if err != nil {
		return err
	}
	m.last.loads, m.last.recent, m.needsLoads = loads, recent, false
	m.propose()
	return nil
}

func (m *Manager) propose() {
	s, present, primaryOnly := m.last, m.serving, m.cfg.PrimaryOnly
	m.preparing = prepare(func() proposal { return s.propose(present, primaryOnly) })
}

// reroute starts to divide the rows anew among the replicas that are in service. Copies in progress go on.
func (m *Manager) reroute(ctx context.Context, speeds []int) error {
	recent, err := m.recentLoads(ctx, speeds)
	if err != nil {
		return err
	}
	present := m.serving
	m.preparing, m.status.Busy = prepare(func() proposal { return proposeShares(present, speeds, recent) }), true
	return nil
}

// adopt puts a proposal into service, once all ranks have computed it, and starts the next plan.
func (m *Manager) adopt(p *proposal) {
	r, loads, rank := p.roster, m.last.loads, m.group.Rank()
	plan := func(tolerance float64) func() ([]int, error) {
		return func() ([]int, error) { return r.targetOf(rank, loads, tolerance) }
	}
	var target func() ([]int, error)
	switch {
	case p.next == unaffected:
	case p.next == repair && m.firstPlan != nil:
		first := m.firstPlan
		target, m.firstPlan, m.unbalanced = func() ([]int, error) { return first, nil }, nil, true
	case p.next == repair:
		target, m.unbalanced = plan(1), true
	case p.next == resume:
		target = func() ([]int, error) { return r[rank].target, nil }
	case m.unbalanced || p.examine:
		target, m.unbalanced, m.sinceLoads = plan(m.cfg.Tolerance), false, 0
		m.speed.spared = r[rank].lasting
		for i := range m.counts {
			m.counts[i] /= 2
		}
	default:
		m.worker = nil
	}
	m.preparing = nil
	m.store.unpublish(1) // all ranks have stopped the workers of earlier rosters
	m.install(p, target != nil || m.worker != nil)
	if target != nil { // only now, so that it finds the slots that have been retired
		m.worker = m.start(p, target)
	}
}

// install puts an arrangement into service, under a new version if it routes otherwise.
func (m *Manager) install(p *proposal, busy bool) {
	rank, status := m.group.Rank(), p.health
	status.Version, status.Changed, status.Busy = m.status.Version, p.differs, busy
	if p.next == unaffected {
		status.FetchedBytes, status.PlannedBytes = m.status.FetchedBytes, m.status.PlannedBytes
	}
	if p.differs {
		status.Version++
		for _, placement := range p.placements {
			placement.Version = status.Version
		}
	} else {
		p.placements = m.serving.placements
	}
	if status.Missing == 0 {
		m.store.loadFailed.Store(false)
	}
	m.serving = p.arrangement
	m.store.serve(p.roster[rank].replicas, p.retires)
	before := m.drain
	m.drain.settle(p.roster, rank, busy)
	m.drain.logChange(before, m.cfg.Log)
	m.group.Internal(portKey).CountOutage(status.Missing - m.status.Missing)
	m.report(status)
}

// report records a new status. It logs when the group loses or regains the ability to survive a failure.
func (m *Manager) report(s Status) {
	switch {
	case m.status.SurvivesRank && !s.SurvivesRank:
		m.degraded = time.Now()
		m.cfg.Log.Warn("some experts have no second replica; repairing", "without_any", s.Missing, "version", s.Version)
	case s.SurvivesRank && !m.degraded.IsZero():
		m.cfg.Log.Info("the group can survive another failure", "after", time.Since(m.degraded).Round(time.Millisecond), "version", s.Version)
		m.degraded = time.Time{}
	}
	switch {
	case s.NoRoom && !m.status.NoRoom:
		m.cfg.Log.Warn("the remaining ranks have too few slots to hold every expert; replace the lost ranks",
			"without_any", s.Missing)
	case s.Missing == 0 && m.status.Missing > 0:
		m.cfg.Log.Info("every expert has a replica", "version", s.Version)
	}
	if repaired := m.repairing && !s.Busy; repaired && m.hostSafe && !s.SurvivesHost {
		m.cfg.Log.Warn("the repair has ended, but some experts have all replicas on one host: "+
			"add ranks or slots on other hosts", "version", s.Version)
	}
	m.status, m.repairing = s, m.repairing && s.Busy
	m.hostSafe = m.hostSafe || s.SurvivesHost
}
