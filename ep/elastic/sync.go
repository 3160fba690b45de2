package elastic

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// ErrIncompatible matches the errors of Sync about ranks whose Config or weights do not fit together.
var ErrIncompatible = errors.New("elastic: the ranks are incompatible")

type incompatible struct{ error }

func (incompatible) Is(target error) bool { return target == ErrIncompatible }

// Sync is a collective call between steps. It must follow each Boundary before the next step, also on the ranks that have just joined,
// because a new rank does not hold its predecessor's experts. A step that began before one call must end before the next.
//
// It is usually one small AllGather, and never waits for a copy. If it returns *pg.RankLost, call it again after Resume. If ranks differ in
// their Config or their weights, it fails on all of them, unless the differing rank has just joined. In that case only that rank fails, and
// it must exit.
func (m *Manager) Sync(ctx context.Context) (Status, error) {
	if m.refusal != nil {
		return Status{}, m.refusal
	}
	m.store.freeRetired()
	m.status.Changed = false
	m.drain.beforeSync()
	due, err := m.poll(ctx)
	if err == nil && due.update {
		err = m.updatePlacement(ctx, due.examine)
	} else if err == nil && due.reroute {
		err = m.reroute(ctx, m.polled)
	}
	if err != nil {
		return Status{}, fmt.Errorf("elastic: %w", err)
	}
	m.drain.called = false
	return m.status, nil
}

// exchange gathers every rank's description. It returns the roster, and the loads summed over all ranks.
func (m *Manager) exchange(ctx context.Context) (roster, []int64, error) {
	self := m.self
	// read the progress before the replicas, so that a rank which reports ready lists all the experts that it has fetched
	self.progress, _, _ = m.worker.state()
	self.version, self.replicas, self.target = m.status.Version, m.store.replicas(), m.worker.goal()
	self.speed, self.lasting = m.speed.Speed(), m.speed.Lasting()
	self.recovered = m.speed.spared && !self.lasting
	self.draining, self.leaving, self.minRanks = m.drain.asked, m.drain.granted, m.group.Internal(portKey).MinRanks()
	mine, sizes := self.encode(), make([]int64, m.group.Size())
	if _, err := m.group.AllGather(ctx, pg.I64(sizes), pg.I64([]int64{int64(len(mine))}), nil); err != nil {
		return nil, nil, err
	}
	counts, total := make([]int, len(sizes)), 0
	for rank, n := range sizes {
		counts[rank], total = int(n), total+int(n)
	}
	all, r := make([]byte, total), make(roster, len(sizes))
	res, err := m.group.AllGather(ctx, pg.U8(all), pg.U8(mine), counts)
	if err != nil {
		return nil, nil, err
	}
	for rank, n := range counts {
		if res.Active.Has(m.group.Slots()[rank]) {
			if r[rank], err = parseMember(all[:n]); err != nil {
				return nil, nil, fmt.Errorf("rank %d: %w", rank, err)
			}
		}
		all = all[n:]
	}
	joiner, err := r.check()
	if err = cmp.Or(err, r.checkSpareSlots()); err != nil {
		err = incompatible{err}
	}
	switch {
	case joiner == m.group.Rank():
		m.refusal = fmt.Errorf("elastic: %w", err)
		return nil, nil, err
	case joiner >= 0:
		m.cfg.Log.Warn("refusing a rank that has joined", "joiner", joiner, "error", err)
		if _, err := m.group.Barrier(ctx); err != nil { // the rejected rank never arrives, so the barrier ends when it is lost
			return nil, nil, err
		}
		return m.exchange(ctx)
	case err != nil:
		return nil, nil, err
	}
	loads := make([]int64, len(m.counts))
	_, err = m.group.AllReduce(ctx, pg.I64(loads), pg.I64(m.counts), pg.Sum)
	return r, loads, err
}

// updatePlacement makes a new placement from the experts that the ranks hold, and starts the next plan. It changes nothing unless all its
// collectives have succeeded.
//
// Ranks give up replicas only when every rank holds its whole target, and no rank has joined or left since the plan was made. Until then,
// all complete replicas are in service. After the ranks have changed, a first plan restores the replicas with the fewest copies, and a
// second one balances the load. If experts are missing, they are loaded and put in service before anything is copied. Ranks whose
// Config.Arrays are full give up surplus replicas earlier, and go on with the plan for as long as that makes room.
func (m *Manager) updatePlacement(ctx context.Context, examine bool) error {
	r, loads, err := m.exchange(ctx)
	if err != nil {
		return err
	}
	recent, err := m.recentLoads(ctx, r.speeds())
	if err != nil {
		return err
	}
	changed := !slices.Equal(r.ids(), m.members) || r.draining() != m.draining
	if changed {
		r.grantDrains()
	}
	complete := !changed && r.complete()
	crowded := !changed && !complete && r.outOfSlots()
	unfinished := !complete && !crowded && m.worker != nil
	if complete {
		r.keepTargets()
	} else if crowded {
		r.dropSurplus()
	}
	layouts := r.layouts()
	status, err := r.describe(layouts)
	if err != nil {
		return err
	}
	m.store.serve(r[m.group.Rank()].replicas, complete || crowded)
	m.members, m.loads, status.Changed = r.ids(), loads, changed
	for _, x := range r {
		status.Version = max(status.Version, x.version)
	}
	m.draining = r.draining()
	m.self.drained, m.self.needed = r.departures()
	placements := make([]*route.Placement, len(layouts))
	for layer, l := range layouts {
		placements[layer] = placementOf(l, m.cfg.Experts, m.cfg.PrimaryOnly)
		placements[layer].Drained = m.self.drained
		placements[layer].PreferHosts(r.hosts(), r.active(), loads[layer*m.cfg.Experts:][:m.cfg.Experts])
		status.Changed = status.Changed || !slices.EqualFunc(placements[layer].Replicas, m.placements[layer].Replicas, slices.Equal) ||
			!slices.Equal(placements[layer].Hosts, m.placements[layer].Hosts)
	}
	moved := status.Changed
	status.Changed = m.share(placements, r.speeds(), recent, moved)
	m.install(placements, &status)

	previous := m.worker
	m.worker = nil
	if previous != nil {
		previous.abandon(r)
	}
	rank := m.group.Rank()
	plan := func(tolerance float64) func() ([]int, error) {
		return func() ([]int, error) { return r.targetOf(rank, layouts, loads, tolerance) }
	}
	switch {
	case changed || unfinished:
		m.worker, m.unbalanced = m.start(previous, r, plan(1), changed && status.Missing > 0 && !m.self.usesArrays), true
	case crowded && moved: // slots have become free, so the same plan goes on
		m.worker = m.start(previous, r, func() ([]int, error) { return r[rank].target, nil }, false)
	case m.unbalanced || examine:
		m.worker, m.unbalanced, m.sinceLoads = m.start(previous, r, plan(m.cfg.Tolerance), false), false, 0
		m.speed.spared = r[rank].lasting
		for i := range m.counts {
			m.counts[i] /= 2
		}
	}
	status.Busy = m.worker != nil
	before := m.drain
	m.drain.settle(r, rank, status.Busy)
	m.drain.logChange(before, m.cfg.Log)
	m.repairing = m.repairing || changed
	m.report(status)
	return nil
}

// install puts placements into service under a new version, if the status says that they have changed.
func (m *Manager) install(placements []*route.Placement, status *Status) {
	if status.Changed {
		status.Version++
		for layer, p := range placements {
			m.placements[layer], p.Version = p, status.Version
		}
	}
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
	if repaired := m.repairing && !s.Busy; repaired && m.hostSafe && !s.SurvivesHost {
		m.cfg.Log.Warn("the repair has ended, but some experts have all replicas on one host: "+
			"add ranks or slots on other hosts", "version", s.Version)
	}
	m.status, m.repairing = s, m.repairing && s.Busy
	m.hostSafe = m.hostSafe || s.SurvivesHost
}
