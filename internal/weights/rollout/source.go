package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// ErrNoHolder means that no peer has a version, or some part of it.
var ErrNoHolder = errors.New("no holder has")

// Check returns ErrNoHolder unless the holders of a version together have all the data of a layout.
func Check(want *Layout, number uint64, holders []Holder) error {
	for i := range want.Slices {
		s := &want.Slices[i]
		if _, missing := Assign(s.Name, s.Box, holders); len(missing) > 0 && want.Source(i) == i {
			return fmt.Errorf("%w %s of version %d", ErrNoHolder, s.Describe(missing[0]), number)
		}
	}
	return nil
}

// Sources orders the holders of a version for a worker that is fetching it, best first.
//
// The workers form a chain in the order of their tickets, and each prefers its nearest predecessor. So every link carries the weights once,
// however many workers there are. A worker waits only for predecessors, which rules out a cycle. Predecessors that can give it deltas come
// first, then the other predecessors, and last the successors that have finished fetching.
func Sources(self Holder, holders []Holder) []Holder {
	place := func(a, b Holder) int { return cmp.Or(cmp.Compare(a.Ticket, b.Ticket), cmp.Compare(a.Addr, b.Addr)) }
	class := func(h Holder) int {
		switch {
		case place(h, self) > 0:
			return 2
		case self.Base != 0 && h.Base != self.Base:
			return 1
		}
		return 0
	}
	list := slices.DeleteFunc(slices.Clone(holders), func(h Holder) bool { return class(h) == 2 && h.State == Fetching })
	slices.SortFunc(list, func(a, b Holder) int { return cmp.Or(cmp.Compare(class(a), class(b)), place(b, a)) })
	return list
}

// Fragment is a box that is read from one slice of a holder.
type Fragment struct {
	Holder *Holder
	Slice  int
	Box    Box
}

// Assign takes each element of a box from the first holder that has it. missing has the boxes that no holder has.
func Assign(name string, b Box, holders []Holder) (fragments []Fragment, missing []Box) {
	if b.Len() > 0 {
		missing = []Box{b}
	}
	for i := 0; i < len(holders) && len(missing) > 0; i++ {
		h := &holders[i]
		for _, slice := range h.Layout.byName[name] {
			var rest []Box
			for _, m := range missing {
				if common := m.Intersect(h.Layout.Slices[slice].Box); common.Len() > 0 {
					fragments, rest = append(fragments, Fragment{h, slice, common}), append(rest, m.without(common)...)
				} else {
					rest = append(rest, m)
				}
			}
			missing = rest
		}
	}
	return fragments, missing
}
