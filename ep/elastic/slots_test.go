package elastic

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// settle simulates Manager.updatePlacement and the workers after a change of the ranks, for one layer with Config.Arrays.
func settle(t *testing.T, r roster, loads []int64) {
	for _, tolerance := range []float64{1, 0.05} {
		layouts := r.layouts()
		for _, rank := range r.live() {
			var err error
			r[rank].target, err = r.targetOf(rank, layouts, loads, tolerance)
			require.NoError(t, err)
		}
		for {
			for _, rank := range r.live() {
				m := &r[rank]
				m.progress = ready
				for _, index := range m.target {
					if _, has := m.replica(index); !has && len(m.replicas) == m.slots {
						m.progress = full
					} else if !has {
						m.replicas = append(m.replicas, replica{index: index})
						slices.SortFunc(m.replicas, func(a, b replica) int { return a.index - b.index })
					}
				}
			}
			if r.complete() {
				r.keepTargets()
				break
			}
			before := len(slices.Concat(r.layouts()[0]...))
			r.dropSurplus()
			if len(slices.Concat(r.layouts()[0]...)) == before {
				break
			}
			status, err := r.describe(r.layouts())
			require.NoError(t, err)
			require.Zero(t, status.Missing)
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
			m.replicas = append(m.replicas, replica{index: e})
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
			settle(t, r, loads)
			status, err := r.describe(r.layouts())
			require.NoError(t, err)
			require.True(t, status.SurvivesRank, "turn %d, with %d ranks", turn, len(r.live()))
		}
	}
}
