package tally_test

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/internal/tally"
	"github.com/serry-project/serry/ep/route"
)

func TestCountsAreThoseOfOwner(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	coin := func(n int) bool { return random.IntN(n) == 0 }
	for range 20000 {
		ranks, e := 1+random.IntN(70), random.IntN(9)
		holders, hosts := random.Perm(ranks)[:random.IntN(min(ranks, 6)+1)], make([]uint64, ranks)
		var active route.Ranks
		for rank := range ranks {
			hosts[rank] = random.Uint64N(5)
			if !coin(4) {
				active.Add(rank)
			}
		}
		rule := tally.Rule{Spread: coin(2), PrimaryOnly: coin(5), PreferHosts: coin(2)}
		p := route.Placement{Replicas: make([][]int, e+1), Shares: make([][]int, e+1), Spread: rule.Spread, PrimaryOnly: rule.PrimaryOnly}
		p.Replicas[e] = holders
		if rule.PreferHosts {
			p.Hosts = hosts
		}
		for shared := coin(4); shared && len(p.Shares[e]) < len(holders); {
			p.Shares[e] = append(p.Shares[e], random.IntN(40)*random.IntN(2))
		}
		want, wantLocal := make([]int, len(holders)), 0
		for _, src := range active.Slots() {
			if owner := p.Owner(e, active, src); owner >= 0 {
				want[slices.Index(holders, owner)]++
				if hosts[src] != 0 && hosts[src] == hosts[owner] {
					wantLocal++
				}
			}
		}
		counts, local := tally.New(active, ranks, hosts).Count(e, holders, rule, p.Shares[e])
		require.Equal(t, want, counts, "%+v among %v", p, active)
		if p.Shares[e] == nil {
			require.Equal(t, wantLocal, local, "%+v among %v", p, active)
		}
	}
}
