package elastic

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// deepSeek returns 32 ranks on 4 hosts, with 288 slots for the 256 experts of each layer, after their start.
func deepSeek(t *testing.T, layers int, skew float64) (roster, []int64) {
	r, loads, random := make(roster, 32), make([]int64, layers*256), rand.New(rand.NewPCG(1, 2))
	for rank := range r {
		r[rank] = member{
			id: 1, layers: layers, experts: 256, minReplicas: 2, slots: 9, host: uint64(1 + rank/8),
			usesArrays: true, canLoad: true, acceptsOne: true,
		}
	}
	for i := range loads {
		loads[i] = int64(500 * math.Exp(skew*random.NormFloat64()))
	}
	a, _ := settle(t, r, loads)
	return a.roster, loads
}

// loadsByRank returns how many experts without a holder the plan for a repair gives to each rank.
func loadsByRank(r roster, loads []int64) (counts []int, total int) {
	holders := r.holders()
	counts = make([]int, len(r))
	for _, rank := range r.withSlots() {
		for _, index := range need(r.targetOf(rank, loads, 1)) {
			if len(holders[index]) == 0 {
				counts[rank]++
				total++
			}
		}
	}
	return counts, total
}

func TestSurvivorsShareReloadsAndDrains(t *testing.T) {
	layers := 4
	if long.Enabled {
		layers = 58
	}
	for _, skew := range []float64{0, 1} {
		start, loads := deepSeek(t, layers, skew)
		for _, victim := range []int{0, 31} {
			r := slices.Clone(start)
			r[victim] = member{}
			counts, total := loadsByRank(r, loads)
			require.LessOrEqual(t, slices.Max(counts), 3*(total+30)/31, "%v", counts)

			r = slices.Clone(start)
			r[victim].draining = true
			rounds := 0
			a, _ := settle(t, r, loads, func(p proposal) {
				if !p.roster.released(victim) {
					rounds++
				}
			})
			t.Logf("skew %v, rank %d: at most %d of %d loads on a rank; a drain of %d rounds", skew, victim, slices.Max(counts), total, rounds)
			require.True(t, a.roster.released(victim))
			require.LessOrEqual(t, rounds, 4)
		}
	}
}

func TestOtherHostsLoadAfterAFailure(t *testing.T) {
	start, loads := deepSeek(t, 2, 0)
	r := slices.Clone(start)
	r[31], r[3].loadFailed, r[9].loadFailed = member{}, true, true
	counts, total := loadsByRank(r, loads)
	require.Positive(t, total)
	require.Zero(t, slices.Max(counts[:16]), "%v", counts)
}

// Ranks leave and return while earlier plans are under way. Steps wait for the missing experts, so those may take
// only two rounds: one for the free slots, and one for the slots of second replicas.
func TestLoadsNeverWaitForCopies(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 5))
		ranks, slots := 6+random.IntN(7), 3+random.IntN(4)
		experts := (ranks-1)*slots - random.IntN(2*slots)
		r, loads := make(roster, ranks), make([]int64, experts)
		for turn := range 12 {
			for e := range loads {
				loads[e] = int64(500 * math.Exp(random.NormFloat64()))
			}
			for rank := range r {
				if r[rank].id == 0 && (turn == 0 || random.IntN(2) == 0) {
					r[rank] = member{
						id: 1, layers: 1, experts: experts, minReplicas: 2, slots: slots,
						host: uint64(1 + rank/3), usesArrays: true, canLoad: true, acceptsOne: true,
					}
				}
			}
			for range turn % 3 {
				r[1+random.IntN(ranks-1)] = member{}
			}
			var stages []roster
			a, rounds := settle(t, r, loads, func(p proposal) { stages = append(stages, p.roster) })
			if !a.health.NoRoom {
				require.Zero(t, a.health.Missing, "seed %d, turn %d", seed, turn)
				require.LessOrEqual(t, rounds, 2, "seed %d, turn %d", seed, turn)
			}
			r = slices.Clone(stages[random.IntN(len(stages))])
		}
	}
}

// While a load fails, one repair follows another, and no plan balances the load. So the repair itself
// must use the spare slots for second replicas.
func TestAFailingLoadDoesNotDelaySecondReplicas(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 6))
		ranks, slots := 6+random.IntN(7), 3+random.IntN(4)
		experts := (ranks-1)*slots/2 - random.IntN(2)
		r, loads := make(roster, ranks), make([]int64, experts)
		for e := range loads {
			loads[e] = int64(500 * math.Exp(random.NormFloat64()))
		}
		for rank := range r {
			r[rank] = member{
				id: 1, layers: 1, experts: experts, minReplicas: 2, slots: slots,
				host: uint64(1 + rank/3), usesArrays: true, canLoad: true, acceptsOne: true,
			}
		}
		a, _ := settle(t, r, loads)
		r = slices.Clone(a.roster)
		for rank := range r {
			r[rank].drop(func(index int) bool { return index == 0 })
			r[rank].loadFailed = true
		}
		r[random.IntN(ranks)] = member{}
		planned := make([]int, experts)
		for _, rank := range r.withSlots() {
			for _, index := range need(r.targetOf(rank, loads, 1)) {
				planned[index]++
			}
		}
		require.GreaterOrEqual(t, slices.Min(planned), 2, "seed %d", seed)
	}
}
