package fault

import (
	"cmp"
	"maps"
	"slices"
)

// reportTable holds the latest report of each other member.
type reportTable struct {
	byRank  []report
	changed Set // the members whose report has changed since the reporter last sent it, this process included

	// reporters are the members that have reported a silence in this epoch, and reported are the members that they named. Both sets only
	// grow within an epoch. With them, detector.silences can rule out broken links without reading all reports.
	reporters, reported Set

	// withdrawn has each member's latest withdrawal, since a third member may still pass on an older report.
	withdrawn map[ID]withdrawal
}

// store keeps a report, unless the table has a newer one from the same member.
func (t *reportTable) store(r report) {
	t.withdrawn[r.From].apply(&r)
	i, found := slices.BinarySearchFunc(t.byRank, r.From, func(x report, id ID) int { return cmp.Compare(x.From.Slot, id.Slot) })
	switch {
	case !found:
		t.byRank = slices.Insert(t.byRank, i, r)
	case r.N > t.byRank[i].N:
		t.byRank[i] = r
	default:
		return
	}
	t.changed.Add(r.From.Slot)
	t.summarize(&r)
}

// withdraw removes the silences that have ended from a member's report.
func (t *reportTable) withdraw(from ID, w withdrawal) {
	t.withdrawn[from] = w
	for i := range t.byRank {
		if t.byRank[i].From == from {
			w.apply(&t.byRank[i])
		}
	}
}

func (w withdrawal) apply(r *report) {
	if r.N < w.N {
		r.Silent, r.Stalled = r.Silent.And(w.Silent), r.Stalled.And(w.Silent)
	}
}

func (t *reportTable) summarize(r *report) {
	if !none(r.Silent) {
		t.reporters.Add(r.From.Slot)
		t.reported = t.reported.Or(r.Silent)
	}
}

// newEpoch keeps the reported silences between members that remain. It drops all requests, since their senders repeat those that still
// apply. It also drops the silences of ranks that have just joined, because they concerned the previous holders.
func (t *reportTable) newEpoch(e *env, joined Set) {
	t.byRank = slices.DeleteFunc(t.byRank, func(r report) bool { return e.member(r.From) == nil })
	maps.DeleteFunc(t.withdrawn, func(id ID, _ withdrawal) bool { return e.wasEvicted(id) })
	t.reporters, t.reported = Set{}, Set{}
	remaining := e.all.Minus(joined)
	for i := range t.byRank {
		r := &t.byRank[i]
		r.Silent = r.Silent.And(remaining)
		r.Stalled = r.Stalled.And(remaining)
		r.Suspects, r.Fails = nil, nil
		t.summarize(r)
	}
}

// isEmpty reports whether the report contains no evidence and no request.
func (r *report) isEmpty() bool { return len(r.Suspects)+len(r.Fails) == 0 && none(r.Silent) }

func (r *report) sameContents(o *report) bool {
	return r.Silent == o.Silent && r.Stalled == o.Stalled && slices.Equal(r.Suspects, o.Suspects) && slices.Equal(r.Fails, o.Fails)
}
