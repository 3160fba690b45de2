package fault

import (
	"cmp"
	"fmt"
	"slices"
)

// env holds what all parts of a Machine share: the configuration, the clock, the current view, and the effects of the current step. It
// refers to none of the parts. Only Machine changes the view and the clock.
type env struct {
	cfg  Config
	self ID
	host uint64 // Member.Host of this process

	// now counts only the time during which this process ran, so that its own pause does not make other members look late. It starts
	// at 1, because 0 means "never" in all timestamps of this package.
	now Time

	view   View
	all    Set              // the ranks of view.Members
	hosts  map[uint64]Set   // the ranks on each host
	byRank [MaxSlots]uint16 // by rank: 1 + the member's index in view.Members, or 0 if the rank is vacant

	effects  []Effect // the effects that the current step has produced so far
	loopback []Msg    // messages to this process, which the current step still has to deliver
}

// setView replaces the view and its indexes.
func (e *env) setView(v View) {
	e.view, e.all, e.hosts = v, ranksOf(v.Members), hostsOf(v.Members)
	clear(e.byRank[:])
	for i := range v.Members {
		e.byRank[v.Members[i].Slot] = uint16(i) + 1
	}
}

// at returns the member that holds a rank, or nil.
func (e *env) at(rank int) *Member {
	if uint(rank) < MaxSlots && e.byRank[rank] > 0 {
		return &e.view.Members[e.byRank[rank]-1]
	}
	return nil
}

// member returns the member with this rank and incarnation, or nil.
func (e *env) member(id ID) *Member {
	if p := e.at(id.Slot); p != nil && p.ID == id {
		return p
	}
	return nil
}

// wasEvicted reports whether a process was a member of an earlier view, but is not in the current one. It is false for a member of a later
// view that this process has not learned of yet.
func (e *env) wasEvicted(id ID) bool {
	return e.member(id) == nil && id.Slot < len(e.view.Incs) && id.Inc <= e.view.Incs[id.Slot]
}

func (e *env) header() header { return header{e.view.Epoch} }

func (e *env) emit(x Effect) { e.effects = append(e.effects, x) }

func (e *env) note(format string, args ...any) { e.emit(Note{fmt.Sprintf(format, args...)}) }

// send sends a message to a member. A message to this process itself is queued and delivered later in the step, so that handlers do not
// call each other recursively.
func (e *env) send(to ID, x Msg) {
	if to == e.self {
		e.loopback = append(e.loopback, x)
		return
	}
	e.emit(Send{To: to, Msg: x})
}

// sendAll sends a message to every member, including this process.
func (e *env) sendAll(x Msg) {
	for _, p := range e.view.Members {
		e.send(p.ID, x)
	}
}

// heldSince returns the time since which a condition has held, given the previous result since. It returns 0 if the condition does not hold
// now.
func (e *env) heldSince(holds bool, since Time) Time {
	if !holds {
		return 0
	}
	return cmp.Or(since, e.now)
}

// lasted reports whether a condition that began at since has held for at least d. It is false if since is 0.
func (e *env) lasted(since, d Time) bool { return since != 0 && e.now-since >= d }

// earliest returns the first of the times that are not 0, or 0 if all are.
func earliest(times ...Time) (first Time) {
	for _, t := range times {
		if t != 0 && (first == 0 || t < first) {
			first = t
		}
	}
	return first
}

// findMember returns the member with this rank and incarnation from a list that is sorted by rank, or nil.
func findMember(members []Member, id ID) *Member {
	i, found := id.Slot, true
	if i < 0 || i >= len(members) || members[i].Slot != i { // without vacant ranks, the index is the rank
		i, found = slices.BinarySearchFunc(members, id.Slot, func(p Member, rank int) int { return cmp.Compare(p.Slot, rank) })
	}
	if found && members[i].ID == id {
		return &members[i]
	}
	return nil
}

func sortByRank(members []Member) {
	slices.SortFunc(members, func(a, b Member) int { return cmp.Compare(a.Slot, b.Slot) })
}

func ranksOf(members []Member) (ranks Set) {
	for _, p := range members {
		ranks.Add(p.Slot)
	}
	return ranks
}

// hostsOf returns the ranks on each host.
func hostsOf(members []Member) map[uint64]Set {
	hosts := map[uint64]Set{}
	for i := range members {
		ranks := hosts[members[i].Host]
		ranks.Add(members[i].Slot)
		hosts[members[i].Host] = ranks
	}
	return hosts
}

// incsOf returns a copy of View.Incs that also covers the given members.
func incsOf(incs []uint32, members []Member) []uint32 {
	incs = slices.Clone(incs)
	for _, p := range members {
		for len(incs) <= p.Slot {
			incs = append(incs, 0)
		}
		incs[p.Slot] = max(incs[p.Slot], p.Inc)
	}
	return incs
}

func none(s Set) bool { return s == Set{} }

// backOff returns the least pause between the periodic messages of a wait that began at since, or 0 if since is 0. It grows with the
// wait. At a fixed rate, a member that is slower than that rate would fall ever further behind, and no vote would arrive in time.
func (e *env) backOff(since Time) Time {
	if since == 0 {
		return 0
	}
	return min(e.now-since, e.cfg.HeartbeatLimit) / 8
}

// repeatAt returns when to repeat a message that was first sent at since. A link loses nothing that it has accepted, so a
// message is lost only if its receiver was not linked yet, or had too many for a later epoch. That is rare, and a slow
// member must not get more work.
func (e *env) repeatAt(since Time) Time {
	return e.now + min(max(e.now-since, e.cfg.HeartbeatLimit/4), e.cfg.HeartbeatLimit)
}
