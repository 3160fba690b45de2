package eplb

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/serry-project/serry/ep/route"
)

// zipf returns loads with a Zipf distribution, in random order and with 30% of noise.
func zipf(experts int, exponent float64, seed uint64) []float64 {
	rng, loads := rand.New(rand.NewPCG(seed, 1)), make([]float64, experts)
	for i, e := range rng.Perm(experts) {
		loads[e] = math.Pow(float64(i+1), -exponent) * (0.7 + 0.6*rng.Float64())
	}
	return loads
}

// cluster returns a Problem with 8 ranks on each host.
func cluster(loads []float64, ranks, slots int) Problem {
	p := Problem{Loads: loads, Slots: slices.Repeat([]int{slots / ranks}, ranks)}
	for r := range ranks {
		p.Hosts = append(p.Hosts, uint64(r/8))
	}
	return p
}

func place(t require.TestingT, p Problem) (Layout, Report) {
	l, err := Place(p)
	require.NoError(t, err)
	r, err := Evaluate(l, p.Loads, p.Hosts)
	require.NoError(t, err)
	return l, r
}

// DeepSeek reproduces the example in the README of DeepSeek's EPLB.
func TestDeepSeekExample(t *testing.T) {
	for _, c := range []struct {
		loads []float64
		want  []int
	}{
		{[]float64{90, 132, 40, 61, 104, 165, 39, 4, 73, 56, 183, 86}, []int{5, 6, 5, 7, 8, 4, 3, 4, 10, 9, 10, 2, 0, 1, 11, 1}},
		{[]float64{20, 107, 104, 64, 19, 197, 187, 157, 172, 86, 16, 27}, []int{7, 10, 6, 8, 6, 11, 8, 9, 2, 4, 5, 1, 5, 0, 3, 1}},
	} {
		l, err := DeepSeek(c.loads, 16, 4, 2, 8)
		require.NoError(t, err)
		require.Equal(t, c.want, slices.Concat(l...))
	}
}

func TestCoversAndBalances(t *testing.T) {
	for _, ranks := range []int{8, 16, 32, 64} {
		worst, lost := math.Inf(1), 0
		for seed := range uint64(20) {
			loads := zipf(256, []float64{0.5, 0.7, 1, 1.2, 1.5}[seed%5], seed)
			_, ours := place(t, cluster(loads, ranks, 576))
			l, err := DeepSeek(loads, 576, 1, 1, ranks)
			require.NoError(t, err)
			theirs, err := Evaluate(l, loads, nil)
			require.NoError(t, err)
			require.True(t, ours.SurvivesRank())
			require.Equal(t, ranks > 8, ours.SurvivesHost())
			worst, lost = min(worst, ours.Balance/theirs.Balance), max(lost, slices.Max(theirs.LostWithRank))
		}
		t.Logf("%d ranks: balance at least %.3f of DeepSeek's, which loses up to %d experts with one rank", ranks, worst, lost)
		require.GreaterOrEqual(t, worst, 0.95)
	}
}

func TestMovesFewExperts(t *testing.T) {
	p := cluster(zipf(256, 0.7, 1), 32, 576)
	before, first := place(t, p)
	p.Current = before
	same, _ := place(t, p)
	require.Equal(t, before, same)

	p.Slots[5], p.Tolerance = 0, 1
	var single int
	for _, e := range before[5] {
		if len(before.holders(256)[e]) == 2 {
			single++
		}
	}
	repaired, r := place(t, p)
	require.True(t, r.SurvivesHost())
	require.Len(t, Moves(before, repaired), single, "one move for each expert that was left with one replica")
	for _, m := range Moves(before, repaired) {
		require.Len(t, m.Sources, 1)
	}

	p.Slots[5], p.Tolerance, p.Current = 18, 0, repaired
	grown, r := place(t, p)
	require.Greater(t, r.Balance, 0.97*first.Balance)
	require.Less(t, len(Moves(repaired, grown)), 576/5)

	p.Loads, p.Current = zipf(256, 0.7, 2), before
	adapted, r := place(t, p)
	p.Current = nil
	fresh, best := place(t, p)
	t.Logf("a new rank: %d moves; new loads: %d moves instead of %d", len(Moves(repaired, grown)), len(Moves(before, adapted)), len(Moves(before, fresh)))
	require.Greater(t, r.Balance, 0.97*best.Balance)
	require.Less(t, len(Moves(before, adapted)), len(Moves(before, fresh))/3)
}

func TestProperties(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		load := rapid.OneOf(rapid.Just(0.0), rapid.Float64Range(0, 100), rapid.Just(math.MaxFloat64), rapid.Just(math.SmallestNonzeroFloat64))
		p := Problem{Loads: rapid.SliceOfN(load, 1, 12).Draw(t, "loads"), Slots: rapid.SliceOfN(rapid.IntRange(0, 14), 1, 7).Draw(t, "slots")}
		experts, ranks := len(p.Loads), len(p.Slots)
		p.Hosts = rapid.SliceOfN(rapid.Uint64Range(0, 2), ranks, ranks).Draw(t, "hosts")
		if rapid.Bool().Draw(t, "adapt") {
			p.Current = rapid.SliceOfN(rapid.SliceOfN(rapid.IntRange(Empty, experts-1), 0, 14), 1, ranks).Draw(t, "current")
			p.Fill, p.Tolerance = rapid.Bool().Draw(t, "fill"), rapid.SampledFrom([]float64{0, 0.3, 1}).Draw(t, "tolerance")
		}
		usable, onHost := 0, map[uint64]int{}
		for r, n := range p.Slots {
			usable, onHost[p.Hosts[r]] = usable+min(n, experts), onHost[p.Hosts[r]]+n
		}
		if usable < experts {
			_, err := Place(p)
			require.ErrorContains(t, err, "add slots or ranks")
			return
		}
		l, r := place(t, p)
		require.Empty(t, r.Missing)
		single, apart := 0, 0
		for rank, slots := range l {
			require.Len(t, slots, p.Slots[rank])
			held := slices.DeleteFunc(slices.Sorted(slices.Values(slots)), func(e int) bool { return e == Empty })
			require.Len(t, slices.Compact(slices.Clone(held)), len(held), "an expert is on a rank twice")
			if p.Current == nil || p.Fill {
				require.Len(t, held, min(len(slots), experts))
			}
			single += r.LostWithRank[rank]
		}
		require.Equal(t, max(0, 2*experts-usable), single, "as many experts as possible have two replicas")
		for _, n := range onHost {
			apart += min(n, experts)
		}
		require.Equal(t, apart >= 2*experts, r.SurvivesHost())
		placement, err := l.Placement(experts)
		require.NoError(t, err)
		require.Empty(t, Moves(l, LayoutOf(placement)))
	})
}

func TestEvaluate(t *testing.T) {
	r, err := Evaluate(Layout{{0, 1}, {0, Empty}, {}, {2, 2}}, []float64{4, 1, 3, 2}, []uint64{7, 7, 8, 8})
	require.NoError(t, err)
	require.InDeltaSlice(t, []float64{0.3, 0.2, 0, 0.3}, r.RankLoads, 1e-12)
	require.InDelta(t, 0.8/3/0.3, r.Balance, 1e-12)
	require.Equal(t, [][]int{{3}, {1, 0, 0, 1}, {2, 2, 1, 1}}, [][]int{r.Missing, r.LostWithRank, r.LostWithHost})
}

func TestBadInput(t *testing.T) {
	two := []float64{1, 2}
	for want, p := range map[string]Problem{
		"the load of expert 1 is -1":           {Loads: []float64{1, -1}, Slots: []int{2}},
		"the load of expert 0 is NaN":          {Loads: []float64{math.NaN()}, Slots: []int{2}},
		"the load of expert 0 is +Inf":         {Loads: []float64{math.Inf(1)}, Slots: []int{2}},
		"loads of 0 experts":                   {Slots: []int{2}},
		"0 ranks":                              {Loads: two},
		"1 slots cannot hold 2 experts":        {Loads: two, Slots: []int{1, 0}},
		"more than 131072 slots":               {Loads: two, Slots: []int{math.MaxInt, math.MaxInt}},
		"rank 1 has -1 slots":                  {Loads: two, Slots: []int{4, -1}},
		"hosts of 2 ranks, but there are 1":    {Loads: two, Slots: []int{2}, Hosts: []uint64{1, 2}},
		"slot 1 of rank 0 holds expert 2":      {Loads: two, Slots: []int{2}, Current: Layout{{0, 2}}},
		"the current layout has 2 ranks":       {Loads: two, Slots: []int{2}, Current: Layout{{0}, {1}}},
		"the tolerance is NaN":                 {Loads: two, Slots: []int{2}, Tolerance: math.NaN()},
		fmt.Sprint(route.MaxRanks+1, " ranks"): {Loads: two, Slots: make([]int, route.MaxRanks+1)},
	} {
		_, err := Place(p)
		require.ErrorIs(t, err, ErrInvalid)
		require.ErrorContains(t, err, want)
	}
	for want, a := range map[string][4]int{"3 slots cannot be divided": {3, 1, 1, 2}, "among 3 hosts": {4, 1, 3, 2}, "into 0 equal groups": {4, 0, 1, 2}, "0 ranks": {4, 1, 1, -1}} {
		_, err := DeepSeek(two, a[0], a[1], a[2], a[3])
		require.ErrorContains(t, err, want)
	}
}

func BenchmarkPlace(b *testing.B) {
	fresh := cluster(zipf(256, 1, 1), 64, 576)
	current, _ := place(b, fresh)
	repair, shifted := cluster(fresh.Loads, 64, 576), cluster(zipf(256, 1, 2), 64, 576)
	repair.Current, repair.Slots[9], shifted.Current = current, 0, current
	for _, c := range []struct {
		name string
		Problem
	}{{"new", fresh}, {"rank lost", repair}, {"all loads changed", shifted}} {
		b.Run(c.name, func(b *testing.B) {
			for b.Loop() {
				if _, err := Place(c.Problem); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
