package fault

import "slices"

// groupTable holds the groups that this process belongs to. It also holds its requests for cuts that no loss of a member causes, such as
// for a failed group.
//
// Every member of a group must apply the same cuts in the same epochs. If a member creates a group late, the table therefore applies the
// cuts of the view changes that it has missed.
type groupTable struct {
	*env
	groups   []Group      // in the order in which this process learned of them
	failures []cutRequest // groups that must fail permanently

	// orphans are groups that have lost a member in a view change which had no cut for them, because no acceptor knew them yet. The next
	// view change cuts them.
	orphans []uint64
}

// worldGroup is the ID of the group of all ranks.
const worldGroup = 1

func newGroupTable(e *env, groups []Group) *groupTable {
	t := &groupTable{env: e, groups: slices.Clone(groups)}
	if t.get(worldGroup) == nil {
		t.groups = slices.Insert(t.groups, 0, Group{ID: worldGroup, Version: e.view.Epoch})
	}
	for i := range t.groups {
		g := &t.groups[i]
		if g.ID == worldGroup {
			for rank := range e.view.Capacity {
				g.Slots.Add(rank)
			}
		}
		g.floor, g.Active = g.Cut, g.present().And(e.all)
	}
	return t
}

// get returns the group with this ID, or nil.
func (t *groupTable) get(id uint64) *Group {
	if i := t.index(id); i >= 0 {
		return &t.groups[i]
	}
	return nil
}

func (t *groupTable) index(id uint64) int {
	for i := range t.groups {
		if t.groups[i].ID == id {
			return i
		}
	}
	return -1
}

// members returns the active ranks of a group, or those of the world if this process does not know the group.
func (t *groupTable) members(id uint64) Set {
	if g := t.get(id); g != nil {
		return g.Active.And(t.all)
	}
	return t.all
}

// hasFailed reports whether the group is known here and has failed permanently.
func (t *groupTable) hasFailed(id uint64) bool {
	g := t.get(id)
	return g != nil && g.Failed != ""
}

// containing appends to ids the groups that contain one of the given ranks and have not failed. It skips those that are in ids already.
func (t *groupTable) containing(ids []uint64, ranks Set) []uint64 {
	for i := range t.groups {
		g := &t.groups[i]
		if g.Failed == "" && !none(g.Slots.And(ranks)) && !slices.Contains(ids, g.ID) {
			ids = append(ids, g.ID)
		}
	}
	return ids
}

// add inserts a new group and applies the cuts of the view changes since its creation. It returns nil if the group is known already.
func (t *groupTable) add(e Created, changes []viewChange) *Group {
	if t.get(e.Group.ID) != nil {
		return nil
	}
	g := e.Group
	ranksThen := t.all
	for i := len(changes) - 1; i >= 0 && changes[i].value.Epoch > e.Epoch; i-- {
		ranksThen = ranksThen.Minus(changes[i].gained).Or(changes[i].lost)
	}
	g.Active = g.Slots.And(ranksThen)
	orphan := false
	for _, change := range changes {
		if change.value.Epoch <= e.Epoch {
			continue
		}
		c := change.value.cutOf(g.ID)
		if c == nil {
			// The members that already knew the group at that view change have marked it as an orphan. This member must do the same, or the
			// group would lose the rank in a different epoch here.
			orphan = orphan || !none(g.present().And(change.lost))
			continue
		}
		orphan = false
		g.apply(c, change.value.Epoch, ranksOf(change.members))
	}
	if orphan && g.Failed == "" {
		t.orphans = append(t.orphans, g.ID)
	}
	t.groups = append(t.groups, g)
	return &t.groups[len(t.groups)-1]
}

// remove forgets a group. The world's group stays.
func (t *groupTable) remove(id uint64) {
	t.groups = slices.DeleteFunc(t.groups, func(g Group) bool { return g.ID == id && id != worldGroup })
	t.failures = slices.DeleteFunc(t.failures, func(r cutRequest) bool { return r.Group == id })
	t.orphans = slices.DeleteFunc(t.orphans, func(orphan uint64) bool { return orphan == id })
}

// requestFailure asks for a cut that fails the group on all members. The first reason is kept.
func (t *groupTable) requestFailure(id uint64, why string) {
	if !slices.ContainsFunc(t.failures, func(r cutRequest) bool { return r.Group == id }) {
		t.failures = append(t.failures, cutRequest{Group: id, Why: clip(why)})
	}
}

// requestDeparture asks for a cut that takes ranks out of a subgroup.
func (t *groupTable) requestDeparture(id uint64, ranks Set) {
	if g := t.get(id); g != nil && id != worldGroup {
		g.departing = g.departing.Or(ranks).And(g.Active)
	}
}

// requests returns all cuts that this process wants: for failures, orphans and departures.
func (t *groupTable) requests() (requests []cutRequest) {
	requests = append(requests, t.failures...)
	for _, id := range t.orphans {
		requests = append(requests, cutRequest{Group: id})
	}
	for i := range t.groups {
		if g := &t.groups[i]; g.Failed == "" && !none(g.departing) {
			requests = append(requests, cutRequest{Group: g.ID, Departing: g.departing})
		}
	}
	return requests
}

// install applies the cuts of a view change. The new view must be the current one already.
func (t *groupTable) install(change *viewChange) {
	v := &change.value
	for i := range t.groups {
		g := &t.groups[i]
		switch c := v.cutOf(g.ID); {
		case c != nil:
			g.apply(c, v.Epoch, t.all)
			g.departing = g.departing.And(g.Active).Minus(change.gained)
			if v.At != 0 {
				g.floor = c.Seq
			}
			t.orphans = slices.DeleteFunc(t.orphans, func(id uint64) bool { return id == g.ID })
			if g.Failed != "" {
				t.failures = slices.DeleteFunc(t.failures, func(r cutRequest) bool { return r.Group == g.ID })
			}
		case g.Failed != "":
			g.Active = g.present().And(t.all)
		case !none(g.present().And(change.lost)) && !slices.Contains(t.orphans, g.ID):
			t.orphans = append(t.orphans, g.ID)
		}
	}
	t.groups = slices.DeleteFunc(t.groups, func(g Group) bool { return g.Absent.Has(t.self.Slot) })
	t.failures = slices.DeleteFunc(t.failures, func(r cutRequest) bool { return t.get(r.Group) == nil })
}

// apply moves a group to the epoch of a cut. ranks are the ranks that have a member in that epoch.
func (g *Group) apply(c *Cut, epoch uint64, ranks Set) {
	g.Absent = c.Absent
	g.Active, g.Version, g.Cut = g.present().And(ranks), epoch, c.Seq
	if g.Failed == "" {
		g.Failed = c.Fail
	}
}

// cutOf returns the cut of a group, or nil if the view change does not affect it.
func (v *Value) cutOf(group uint64) *Cut {
	for i := range v.Cuts {
		if v.Cuts[i].Group == group {
			return &v.Cuts[i]
		}
	}
	return nil
}

// progress converts the driver's answer to Close into the form that a promise carries. It adds what this process knows of each group, such
// as its ranks.
func (t *groupTable) progress(closed []GroupDone) (all []groupProgress) {
	for _, done := range closed {
		p := groupProgress{GroupDone: done}
		if i := t.index(done.Group); i >= 0 {
			g := &t.groups[i]
			p.Slots, p.Absent, p.Order = g.Slots, g.Absent, uint32(i)+1
			// A joiner's progress is at least the cut of its admission, even if its shared memory does not show that yet. The cut of a loss
			// is not used as a lower bound in that way, because a later cut may be lower if the only members that had returned are lost
			// too.
			p.Done = slices.Clone(p.Done)
			for k := range p.Done {
				p.Done[k].Seq = max(p.Done[k].Seq, g.floor)
			}
		}
		all = append(all, p)
	}
	return all
}
