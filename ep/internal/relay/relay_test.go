package relay

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/slots"
)

func TestRelaysShareTheirDutyEvenly(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		ids, survivors := make([]uint64, 2+random.IntN(40)), slots.Set{}
		for rank := range ids {
			ids[rank] = random.Uint64N(5)
			if random.IntN(5) > 0 {
				survivors.Add(rank)
			}
		}
		h := NewHosts(ids, route.All(len(ids))).Among(survivors)
		for host := range h.Count() {
			members := h.Members(host)
			duty := make([]int, len(members))
			for _, source := range survivors.Slots() {
				if h.Of(source) != host && len(members) > 0 {
					duty[slices.Index(members, h.Relay(source, host))]++
				}
			}
			if len(duty) > 0 {
				require.LessOrEqual(t, slices.Max(duty)-slices.Min(duty), 1, "hosts %v, survivors %v", ids, survivors)
			}
		}
	}
}

func TestRelaysStayOnTheirRail(t *testing.T) {
	h := NewHosts([]uint64{7, 7, 7, 5, 5, 5, 6, 6, 6}, route.All(9))
	for source := range 9 {
		for host := range 3 {
			if host != source/3 {
				require.Equal(t, 3*host+source%3, h.Relay(source, host))
			}
		}
	}
}

func TestHostsKeepTheirOrderAfterALoss(t *testing.T) {
	ranks := []int32{1, 3, 2}
	NewHosts([]uint64{9, 4, 9, 4}, route.All(4)).Among(slots.Of(1, 2, 3)).SortByHost(ranks)
	require.Equal(t, []int32{2, 1, 3}, ranks)
}

// saves is a Costs for which a relay must save so many rows.
type saves int

func (s saves) Pays(direct, relayed int) bool { return direct-relayed >= int(s) }

func TestDecide(t *testing.T) {
	hosts, all := NewHosts([]uint64{0, 0, 1, 1, 2, 2, 3}, route.All(7)), route.All(7)
	placement, err := route.Contiguous(7, 7, 1)
	require.NoError(t, err)
	var table route.Table
	table.Reset(placement, all, 0)
	var plan route.Plan
	require.NoError(t, plan.Build(&table, 4, 3, []int32{0, 1, 6, 2, 3, 4, 5, -1, 6, 3, 2, 2}))

	var c Crossings
	c.Decide(hosts, 0, &plan, &all, saves(2))
	for rank := range 7 { // the own host, a host whose ranks get different tokens, and a host of one rank need no relay
		require.Equal(t, rank/2 == 1, c.To(rank) != nil, "rank %d", rank)
	}
	x := c.To(2)
	require.Equal(t, []int{4, 2, 0b1010}, []int{x.Direct, x.Rows, int(x.Tokens[0])})
	require.Equal(t, 1, new(Cursor).Position(x.Tokens, 3))

	c.Decide(hosts, 0, &plan, &all, saves(3))
	require.Nil(t, c.To(2))
	able := all.Minus(slots.Of(3))
	c.Decide(hosts, 0, &plan, &able, saves(0))
	require.Nil(t, c.To(2))
}
