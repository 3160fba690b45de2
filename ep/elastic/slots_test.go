package elastic

import (
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// settle simulates Sync and the workers after a change of the ranks, with Config.Arrays. It returns
// the arrangement at the end, and how many proposals had missing experts. It shows each proposal to the watchers.
func settle(t *testing.T, r roster, loads []int64, watchers ...func(proposal)) (_ *arrangement, lacking int) {
	r.grantDrains()
	present, unbalanced := arrange(r, false), true
	for s := (survey{roster: r, loads: loads, regrouped: true}); ; s = (survey{roster: r, loads: loads}) {
		p := s.propose(present, false)
		require.LessOrEqual(t, p.health.Missing, present.health.Missing)
		for _, watch := range watchers {
			watch(p)
		}
		lacking += min(p.health.Missing, 1)
		require.Less(t, lacking, 100)
		present, r = p.arrangement, slices.Clone(p.roster)
		tolerance := 1.0
		if p.next == finished && !unbalanced {
			return present, lacking
		} else if p.next == finished {
			tolerance, unbalanced = 0.05, false
		}
		active := r.active()
		for _, rank := range active.Slots() {
			w := worker{roster: p.roster, rank: rank, checksums: make(checksums, len(loads))}
			w.log = slog.New(slog.DiscardHandler)
			n := w.plan(func() ([]int, error) {
				if p.next == resume {
					return r[rank].target, nil
				}
				return p.roster.targetOf(rank, loads, tolerance)
			})
			r[rank].target = w.target
			r[rank].progress = r[rank].obtain(n, p.stalled)
		}
	}
}

const brokenStorage = "broken" // as the format of a member

// obtain does what worker.run does.
func (m *member) obtain(n needs, stalled bool) progress {
	add := func(list []int) (added int) {
		used := make([]int, m.layers)
		for _, index := range m.replicas {
			used[index/m.experts]++
		}
		for _, index := range list {
			if used[index/m.experts]++; used[index/m.experts] <= m.slots {
				m.replicas, added = append(slices.Clip(m.replicas), index), added+1
			}
		}
		m.replicas = slices.Clone(m.replicas)
		slices.Sort(m.replicas)
		return added
	}
	if m.format == brokenStorage && len(n.missing) > 0 && len(m.replicas) < m.slots {
		m.loadFailed = true
		add(n.copies)
		return failed
	} else if m.canLoad && len(n.missing) > 0 && (add(n.missing) > 0 || !stalled) {
		return paused
	} else if add(n.copies) < len(n.copies) || len(n.missing) > 0 {
		return full
	}
	return ready
}

// Layouts with few spare slots go through losses, returns and drains, while the loads shift.
func TestTightLayoutsRestoreEveryExpert(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	for job := range 60 {
		ranks, slots := 4+random.IntN(9), 2+random.IntN(6)
		experts := (ranks-1)*slots - random.IntN(2*slots)
		attention := job / 40 * (1 + job%4) // these ranks come first
		ranks += attention
		fresh := func(rank int) member {
			if rank < attention {
				return member{id: 1, layers: 1, experts: experts, minReplicas: 2, host: uint64(1 + rank%2)}
			}
			return member{id: 1, layers: 1, experts: experts, minReplicas: 2, slots: slots, usesArrays: true, canLoad: true, acceptsOne: true, host: uint64(1 + rank/4)}
		}
		r, loads := make(roster, ranks), make([]int64, experts)
		for turn := range 12 {
			for e := range loads {
				loads[e] = int64(500 * math.Exp(random.NormFloat64()))
			}
			for rank := range r {
				if r[rank].id == 0 || r[rank].draining {
					r[rank] = fresh(rank)
				}
			}
			a, _ := settle(t, r, loads)
			require.Zero(t, a.health.Missing, "after a return")
			for _, m := range a.roster[:attention] {
				require.Empty(t, m.replicas)
			}
			r = slices.Clone(a.roster)
			victim, lacking := random.IntN(ranks), 0
			if turn%3 == 0 {
				r[victim].draining = true
				a, lacking = settle(t, r, loads)
				require.True(t, lacking == 0 && a.roster.released(victim), "%d experts in %d by %d slots", experts, ranks, slots)
			} else {
				r[victim], r[random.IntN(ranks)] = member{}, member{}
				rounds := 2
				if live := r.withSlots(); turn%3 == 1 {
					r[live[random.IntN(len(live))]].format, rounds = brokenStorage, 30
				}
				a, lacking = settle(t, r, loads)
				require.Equal(t, len(r.withSlots())*slots < experts, a.health.NoRoom)
				require.True(t, a.health.NoRoom || a.health.Missing == 0 && lacking <= rounds, "%+v after %d", a.health, lacking)
			}
			r = slices.Clone(a.roster)
			for rank := range r {
				r[rank].format, r[rank].loadFailed = "", false
			}
		}
	}
}

// One host has only one rank left, which cannot hold all experts. The plan therefore fills every slot, and experts have to swap places.
func TestFullRanksRestoreAllReplicas(t *testing.T) {
	const experts, slots = 32, 23
	random := rand.New(rand.NewPCG(1, 2))
	fresh := func(rank int) member {
		m := member{id: 1, layers: 1, experts: experts, minReplicas: 2, slots: slots, usesArrays: true, host: uint64(rank / 2)}
		for e := rank % 2; e < experts; e += 2 {
			m.replicas = append(m.replicas, e)
		}
		return m
	}
	r, loads := roster{fresh(0), fresh(1), fresh(2), fresh(3)}, make([]int64, experts)
	for turn := range 100 {
		for e := range loads {
			loads[e] = int64(200 * random.ExpFloat64())
		}
		rank := random.IntN(len(r))
		for _, m := range []member{{}, fresh(rank)} {
			r[rank] = m
			a, lacking := settle(t, r, loads)
			r = slices.Clone(a.roster)
			require.True(t, a.health.SurvivesRank && lacking == 0, "turn %d, with %d ranks", turn, len(r.withSlots()))
		}
	}
}
