// Package risk decides whether a placement can lose one more rank or host, and when that deserves a warning.
// It has no clocks, locks or I/O.
package risk

import (
	"slices"

	"github.com/serry-project/serry/ep/route"
)

// Experts counts the experts whose live replicas are on at most one rank, and those on at most one host.
// A count of 0 means that any one such loss leaves every expert a replica.
type Experts struct{ Rank, Host int }

// count treats a host of 0, or one beyond hosts, as unknown, and as the host of no other rank.
func count(p *route.Placement, active route.Ranks, hosts []uint64) (n Experts) {
	for _, holders := range p.Replicas {
		live, apart, previous := 0, false, uint64(0)
		for _, rank := range holders {
			if !active.Has(rank) {
				continue
			}
			host := hostOf(hosts, rank)
			if live > 0 && (host != previous || host == 0) {
				apart = true
			}
			live, previous = live+1, host
		}
		if live < 2 {
			n.Rank++
		}
		if !apart {
			n.Host++
		}
	}
	return n
}

func hostOf(hosts []uint64, rank int) uint64 {
	if rank < len(hosts) {
		return hosts[rank]
	}
	return 0
}

// Member is the process that holds a rank.
type Member struct {
	Rank        int
	Incarnation uint32
	Host        uint64
}

// Verdict is the result of Watch.Examine. Each list is a reason to warn, and is given at most once between
// two admissions.
type Verdict struct {
	Experts
	Moved  []int // the ranks that have changed hosts, if that puts more experts at risk
	Vacant []int // the ranks that are still lost after an admission, if that does
}

// Watch follows the members of one group. Its zero value is ready.
type Watch struct {
	incarnations []uint32 // by rank: the newest that was seen, or 0
	hosts        []uint64 // by rank: the host on which it was last seen
	admitted     uint64   // the first version in which the latest admission was seen

	warnedOfMoves, warnedOfVacancies bool
}

// Examine judges a placement in a version of the group. firstHosts has the host on which each rank first ran.
func (w *Watch) Examine(p *route.Placement, version uint64, members []Member, firstHosts []uint64) Verdict {
	active := w.update(version, members)
	v := Verdict{Experts: count(p, active, w.hosts)}
	var moved []int
	planned := slices.Clone(w.hosts)
	for _, m := range members {
		// A rank that was vacant when a higher one joined has no first host, and so has not moved.
		if first := hostOf(firstHosts, m.Rank); first != 0 && first != m.Host {
			moved, planned[m.Rank] = append(moved, m.Rank), first
		}
	}
	if len(moved) > 0 && !w.warnedOfMoves && v.Host > count(p, active, planned).Host {
		v.Moved, w.warnedOfMoves = moved, true
	}
	all := route.All(p.Ranks)
	if version == w.admitted && !w.warnedOfVacancies && v.Experts != count(p, all, w.hosts) {
		vacant := all.Minus(active)
		v.Vacant, w.warnedOfVacancies = vacant.Slots(), true
	}
	return v
}

// update records the members, and returns their ranks.
func (w *Watch) update(version uint64, members []Member) (active route.Ranks) {
	first := w.hosts == nil
	for _, m := range members {
		for len(w.hosts) <= m.Rank {
			w.hosts, w.incarnations = append(w.hosts, 0), append(w.incarnations, 0)
		}
		if !first && m.Incarnation > w.incarnations[m.Rank] {
			w.admitted, w.warnedOfMoves, w.warnedOfVacancies = version, false, false
		}
		w.hosts[m.Rank], w.incarnations[m.Rank] = m.Host, m.Incarnation
		active.Add(m.Rank)
	}
	return active
}
