package fault

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// receivedPromise is a promise and its sender.
type receivedPromise struct {
	from ID
	promise
}

// intent is what a proposer wants the next view change to do.
type intent struct {
	drop    []suspicion
	fails   []cutRequest
	joiners []Member
	at      uint64 // the Boundary at which the joiners enter
}

// affectedGroup is a group that needs a cut, with what the promises report of it.
type affectedGroup struct {
	id        uint64
	ranks     Set
	absent    Set // the group's Absent ranks before the view change
	departing Set
	failure   string
	order     uint32         // the lowest groupProgress.Order that any promise reported
	progress  map[int]uint64 // by rank: the last operation from which the member may have returned
}

// lacksProgress reports whether a rank belongs to the group, but no promise has reported its progress.
func (g *affectedGroup) lacksProgress(rank int) bool {
	_, known := g.progress[rank]
	return g.ranks.Has(rank) && !g.absent.Has(rank) && !known
}

// planValue computes the value for an intent from the promises of a ballot.
//
// A group's cut is the highest operation from which any surviving member may have returned. That member has used a result with the old set
// of contributors, so all survivors must complete the operation with that set. No survivor has returned from a later operation, and none
// can while the group is closed, so all can repeat or fail it alike.
//
// The progress of an evicted member does not raise the cut: its results are discarded, and the survivors may be unable to reproduce them. A
// member that leaves voluntarily keeps its results, so its progress does count.
//
// The result unknown lists the members whose progress counts but is missing: they have not promised, and no member of their host has
// reported it for them. The value may be proposed only if unknown is empty.
func planValue(view View, promises []receivedPromise, want intent) (v Value, unknown Set) {
	var removed, leaving Set
	for _, s := range want.drop {
		removed.Add(s.ID.Slot)
		if s.Kind == CauseLeft {
			leaving.Add(s.ID.Slot)
		}
	}
	joining := ranksOf(want.joiners)
	v = Value{Epoch: view.Epoch + 1, Stay: ranksOf(view.Members).Minus(removed), Size: view.Size, At: want.at, Why: describeChange(want)}
	for _, p := range want.joiners {
		v.Size = max(v.Size, p.Slot+1)
		v.New = append(v.New, p)
	}
	sortByRank(v.New)

	// A promise covers its sender and the other live members of its host, whose progress the sender has read from shared memory.
	hosts, hostOf := hostsOf(view.Members), map[int]uint64{}
	for _, p := range view.Members {
		hostOf[p.Slot] = p.Host
	}
	var promised, covered Set
	speaksFor := make([]Set, len(promises))
	for i := range promises {
		p := &promises[i]
		promised.Add(p.from.Slot)
		speaksFor[i] = hosts[hostOf[p.from.Slot]]
		for _, id := range p.Gone {
			speaksFor[i].Del(id.Slot)
		}
		covered = covered.Or(speaksFor[i])
	}
	groups := affectedGroups(promises, speaksFor, want.fails, removed, joining)

	unknown = v.Stay.Minus(promised).Minus(covered)
	for _, rank := range v.Stay.Or(leaving).Minus(promised).Slots() {
		if slices.ContainsFunc(groups, func(g *affectedGroup) bool { return g.lacksProgress(rank) }) {
			unknown.Add(rank)
		}
	}
	for _, g := range groups {
		c := Cut{Group: g.id, Fail: g.failure, Slots: g.ranks, Absent: g.absent.Or(g.departing).Minus(joining)}
		for rank, seq := range g.progress {
			if v.Stay.Has(rank) || leaving.Has(rank) && covered.Has(rank) {
				c.Seq = max(c.Seq, seq)
			}
		}
		v.Cuts = append(v.Cuts, c)
	}
	return v, unknown
}

// affectedGroups returns the groups in the promises that need a cut: those that lose an evicted rank, gain a joiner, or are named in a
// request. They are in the order in which their members created them. speaksFor has, for each promise, the ranks whose progress it may
// report.
func affectedGroups(promises []receivedPromise, speaksFor []Set, requests []cutRequest, removed, joining Set) (groups []*affectedGroup) {
	find := func(id uint64) *affectedGroup {
		if i := slices.IndexFunc(groups, func(g *affectedGroup) bool { return g.id == id }); i >= 0 {
			return groups[i]
		}
		return nil
	}
	for i := range promises {
		for _, reported := range promises[i].Groups {
			request := slices.IndexFunc(requests, func(r cutRequest) bool { return r.Group == reported.Group })
			if request < 0 && none(reported.Slots.And(removed.Minus(reported.Absent).Or(joining))) {
				continue
			}
			g := find(reported.Group)
			if g == nil {
				g = &affectedGroup{id: reported.Group, progress: map[int]uint64{}}
				groups = append(groups, g)
			}
			if request >= 0 {
				g.failure, g.departing = requests[request].Why, requests[request].Departing
			}
			if reported.Order > 0 && (g.order == 0 || reported.Order < g.order) {
				g.order = reported.Order
			}
			g.ranks, g.absent = g.ranks.Or(reported.Slots), g.absent.Or(reported.Absent)
		}
	}
	// This needs a second pass, because an acceptor may report progress in a group whose ranks only a later promise lists.
	for i := range promises {
		for _, reported := range promises[i].Groups {
			g := find(reported.Group)
			for _, done := range reported.Done {
				if g != nil && speaksFor[i].Has(done.Slot) && !g.absent.Has(done.Slot) {
					g.progress[done.Slot] = max(g.progress[done.Slot], done.Seq)
				}
			}
		}
	}
	groups = slices.DeleteFunc(groups, func(g *affectedGroup) bool { return g.ranks.Empty() })
	slices.SortFunc(groups, func(a, b *affectedGroup) int { return cmp.Or(cmp.Compare(a.order, b.order), cmp.Compare(a.id, b.id)) })
	return groups
}

// describeChange returns Value.Why for an intent.
func describeChange(want intent) string {
	var parts []string
	for _, s := range want.drop {
		if len(parts) == 8 && len(want.drop) > 9 {
			parts = append(parts, fmt.Sprintf("and %d more ranks were evicted", len(want.drop)-8))
			break
		}
		parts = append(parts, s.Why)
	}
	for _, r := range want.fails {
		if r.Why != "" {
			parts = append(parts, fmt.Sprintf("group %x failed: %s", r.Group, r.Why))
		} else if !none(r.Departing) {
			parts = append(parts, describeDeparture(r.Group, r.Departing))
		}
	}
	for _, p := range want.joiners {
		parts = append(parts, fmt.Sprintf("rank %d (incarnation %d) joins", p.Slot, p.Inc))
	}
	if len(parts) == 0 {
		return "no member was lost: the suspicion was withdrawn"
	}
	return clip(strings.Join(parts, "; "))
}
