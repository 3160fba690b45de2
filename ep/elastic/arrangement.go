package elastic

import (
	"slices"

	"github.com/serry-project/serry/ep/internal/pace"
	"github.com/serry-project/serry/ep/route"
)

// arrangement is a placement of all layers, with what follows from it. It depends only on what all ranks know, so
// they all compute the same one. Once it is in service, nothing changes it.
type arrangement struct {
	roster          roster // with exactly the replicas that serve
	placements      []*route.Placement
	speeds          []int
	drained, needed route.Ranks // see roster.departures
	health          Status      // only the fields that follow from the replicas
}

// arrange puts all replicas of a roster into service, without hosts or shares. It is quick enough for Sync.
func arrange(r roster, primaryOnly bool) *arrangement {
	a, holders, experts := &arrangement{roster: r, speeds: r.speeds()}, r.holders(), r[r.first()].experts
	a.drained, a.needed = r.departures()
	a.health = Status{SurvivesRank: true, SurvivesHost: true, NoRoom: r.totalSlots() < experts}
	for _, ranks := range holders {
		if len(ranks) == 0 {
			a.health.Missing++
		}
		a.health.SurvivesRank = a.health.SurvivesRank && len(ranks) > 1
		a.health.SurvivesHost = a.health.SurvivesHost && r.onTwoHosts(ranks)
	}
	for lists := range slices.Chunk(holders, experts) {
		p := &route.Placement{
			Experts: experts, Ranks: len(r), Replicas: lists, Drained: a.drained,
			Spread: true, Partial: true, PrimaryOnly: primaryOnly,
		}
		if primaryOnly {
			balancePrimaries(p)
		}
		a.placements = append(a.placements, p)
	}
	return a
}

// clone returns a copy whose placements can get other hosts and shares.
func (a *arrangement) clone() *arrangement {
	c := *a
	c.placements = nil
	for _, p := range a.placements {
		c.placements = append(c.placements, new(*p))
	}
	return &c
}

// preferHosts keeps rows on their hosts, in the layers where that does not unbalance the loads. That prediction
// assumes tokens on all ranks. It also holds if only the ranks without slots have any, provided that those are spread evenly.
func (a *arrangement) preferHosts(loads []int64) {
	if !a.roster.rolesAreEven() {
		return
	}
	hosts, active := a.roster.hosts(), a.roster.active()
	for layer, p := range a.placements {
		p.PreferHosts(hosts, active, loads[layer*p.Experts:][:p.Experts])
	}
}

// share divides the rows among the replicas, so that slow ranks get few. If nothing else differs from the present
// arrangement, its shares stay while they are good. loads is nil if no rank is slow.
func (a *arrangement) share(present *arrangement, loads []int64) {
	keep := a.sameButShares(present)
	for layer, p := range a.placements {
		p.Shares = nil
		if keep {
			p.Shares = present.placements[layer].Shares
		}
		if loads != nil {
			p.Shares = pace.Shares(p, a.speeds, loads[layer*p.Experts:][:p.Experts])
		}
	}
}

func (a *arrangement) sameReplicas(b *arrangement) bool {
	return slices.EqualFunc(a.placements, b.placements, func(p, q *route.Placement) bool {
		return slices.EqualFunc(p.Replicas, q.Replicas, slices.Equal)
	})
}

func (a *arrangement) sameButShares(b *arrangement) bool {
	sameHosts := func(p, q *route.Placement) bool { return slices.Equal(p.Hosts, q.Hosts) }
	sameRanks := a.drained == b.drained && slices.Equal(a.speeds, b.speeds)
	return sameRanks && a.sameReplicas(b) && slices.EqualFunc(a.placements, b.placements, sameHosts)
}

// same reports whether two arrangements route alike, and give the ranks the same speeds.
func (a *arrangement) same(b *arrangement) bool {
	return a.sameButShares(b) && slices.EqualFunc(a.placements, b.placements, func(p, q *route.Placement) bool {
		return slices.EqualFunc(p.Shares, q.Shares, slices.Equal)
	})
}
