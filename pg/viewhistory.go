package pg

import (
	"slices"
	"sync"

	"github.com/serry-project/serry/fault"
)

// keptViews is the number of view changes that a viewHistory keeps.
const keptViews = 64

// viewHistory holds the current view and the last view changes. A group dates from an agreed epoch, which may be over by the time this
// process creates it. The history gives the members of that epoch, and the cuts that the group has missed.
//
// Only the event loop installs views. Any goroutine may read them. mu guards all fields.
type viewHistory struct {
	mu       sync.Mutex
	view     *fault.View     // never modified, only replaced
	changes  []fault.Install // consecutive, oldest first; the last one installed view
	admitted uint64          // the last epoch in which other ranks joined, or 0
}

func (h *viewHistory) init(first fault.View) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.view = &first
}

// current returns the current view. The caller must not modify it.
func (h *viewHistory) current() *fault.View {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.view
}

// epoch returns the epoch of the current view, or 0 before the first.
func (h *viewHistory) epoch() uint64 {
	if v := h.current(); v != nil {
		return v.Epoch
	}
	return 0
}

// lastAdmission returns the last epoch in which other ranks joined, or 0.
func (h *viewHistory) lastAdmission() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.admitted
}

// install records the next view change.
func (h *viewHistory) install(in fault.Install) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.view = &in.View
	if len(in.Joined) > 0 {
		h.admitted = in.View.Epoch
	}
	if len(h.changes) == keptViews {
		h.changes = slices.Delete(h.changes, 0, 1)
	}
	h.changes = append(h.changes, in)
}

// at returns the view of an earlier epoch, by undoing the changes since. Its members are exact only if missed(epoch) is 0.
func (h *viewHistory) at(epoch uint64) fault.View {
	h.mu.Lock()
	defer h.mu.Unlock()
	v := *h.view
	v.Members = slices.Clone(v.Members)
	for i := len(h.changes) - 1; i >= 0 && h.changes[i].View.Epoch > epoch; i-- {
		in := &h.changes[i]
		v.Members = slices.DeleteFunc(v.Members, func(m fault.Member) bool {
			return slices.ContainsFunc(in.Joined, func(j fault.Member) bool { return j.ID == m.ID })
		})
		v.Members = append(v.Members, in.Lost...)
	}
	slices.SortFunc(v.Members, func(a, b fault.Member) int { return a.Slot - b.Slot })
	v.Epoch = epoch
	return v
}

// changesAfter returns the kept changes after an epoch, oldest first. The slice is valid until the next install, so only the
// event loop may call it.
func (h *viewHistory) changesAfter(epoch uint64) []fault.Install {
	h.mu.Lock()
	defer h.mu.Unlock()
	later := h.changes
	for len(later) > 0 && later[0].View.Epoch <= epoch {
		later = later[1:]
	}
	return later
}

// missed returns 0 if all changes after an epoch are still kept. Otherwise it returns how many there have been.
func (h *viewHistory) missed(since uint64) uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.changes) == 0 || since+1 >= h.changes[0].View.Epoch {
		return 0
	}
	return h.view.Epoch - since
}

// find returns the change that began an epoch, or nil if it is not kept. The caller holds h.mu.
func (h *viewHistory) find(epoch uint64) *fault.Install {
	for i := range h.changes {
		if h.changes[i].View.Epoch == epoch {
			return &h.changes[i]
		}
	}
	return nil
}

// reason returns why an epoch began, or "" if that is no longer known.
func (h *viewHistory) reason(epoch uint64) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if in := h.find(epoch); in != nil {
		return in.Why
	}
	return ""
}

// allLeft reports whether an epoch lost members, and all of them had called Leave.
func (h *viewHistory) allLeft(epoch uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	in := h.find(epoch)
	return in != nil && len(in.Causes) > 0 && !slices.ContainsFunc(in.Causes, func(c fault.Cause) bool { return c != fault.CauseLeft })
}

// withEvictionReason gives a loss the reason of the view change that evicted the rank. A group that did not exist at that time gets its
// cut from a later view change, which has another reason.
func (h *viewHistory) withEvictionReason(e RankLost) *RankLost {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, in := range h.changes {
		if in.View.Epoch <= e.Epoch && slices.ContainsFunc(in.Lost, func(m fault.Member) bool { return slices.Contains(e.Slots, m.Slot) }) {
			e.Why = in.Why
		}
	}
	return &e
}

// ranksAfterBoundary returns the ranks of the view that admitted joiners at Boundary n. They are equal on all members, even if a joiner
// has died since and only some members know that yet.
func (h *viewHistory) ranksAfterBoundary(n uint64) (ranks Set) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, in := range h.changes {
		if in.At == n && len(in.Joined) > 0 {
			for _, m := range in.View.Members {
				ranks.Add(m.Slot)
			}
		}
	}
	return ranks
}

// hasFailed reports whether a view change that is still in the history has failed the group.
func (h *viewHistory) hasFailed(group uint64) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.changes, func(in fault.Install) bool { return failsIn(&in, group) })
}

func failsIn(in *fault.Install, group uint64) bool {
	return slices.ContainsFunc(in.Cuts, func(c fault.Cut) bool { return c.Group == group && c.Fail != "" })
}
