package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/internal/base/codec"
)

// Errors, for errors.Is.
var (
	ErrNoHolder = errors.New("no holder has")
	ErrMismatch = errors.New("the tensors differ from the published ones")
	ErrDisagree = errors.New("the ranks have not all fetched the same version, so none has switched")
)

// Version identifies weights. A trainer that restarts may publish other bits under a number that it has used, so the number is not enough.
type Version struct {
	Number uint64
	Parts  []uint64 // a digest of what each trainer rank has published; a trainer rank knows only its own, and has 0 for the others
}

// Within reports whether v is whole, or a trainer rank's part of it.
func (v Version) Within(whole Version) bool {
	return v.Number == whole.Number && slices.EqualFunc(v.Parts, whole.Parts, func(a, b uint64) bool { return a == 0 || a == b })
}

// Digest is the part of a trainer rank that has published pieces with these checksums. It is not 0.
func Digest(l *Layout, checksums []uint32) uint64 {
	var e codec.Encoder
	e.U64(l.ID)
	for _, sum := range checksums {
		e.U32(sum)
	}
	return xxhash.Sum64(e) | 1
}

// Vote is the number that ranks compare before they switch. It is positive as an int64.
func (v Version) Vote() uint64 {
	var e codec.Encoder
	v.encode(&e)
	return xxhash.Sum64(e)>>2 | 1
}

// Agree returns ErrDisagree unless all votes are mine. A vote of 0 is that of a lost rank.
func Agree(mine uint64, votes []uint64) error {
	if slices.ContainsFunc(votes, func(v uint64) bool { return v != 0 && v != mine }) {
		return ErrDisagree
	}
	return nil
}

// State is how far a node is with a version.
type State uint8

// The states.
const (
	Fetching State = iota
	Staged         // it has all its pieces
	Current        // a trainer has published it, or a worker has switched to it
)

// Holding is a version that a node offers.
type Holding struct {
	Version  Version
	State    State
	LayoutID uint64
	Base     uint64 // the number of the version from which it can give deltas, or 0
	Ticket   uint64 // its place among the holders of the version: 0 for a trainer, and above those that a worker saw when it began
}

// Holder is a holding of a peer.
type Holder struct {
	Holding
	Addr   string
	Layout *Layout
}

// Candidates returns the versions with a number, best first. For 0 it returns those that are current somewhere, newest first, so an update
// that no worker has switched to ends with its trainer. What live trainers publish comes before an older use of the same number.
func Candidates(number uint64, holders []Holder) (list []Version) {
	var published, fetched []Version
	contested := map[uint64]bool{}
	for _, h := range holders {
		v := h.Version
		if number != v.Number && (number != 0 || h.State != Current) {
			continue
		}
		if h.Ticket != 0 {
			fetched = append(fetched, v)
			continue
		}
		i := slices.IndexFunc(published, func(p Version) bool { return p.Number == v.Number && len(p.Parts) == len(v.Parts) })
		if i < 0 {
			i, published = len(published), append(published, Version{v.Number, make([]uint64, len(v.Parts))})
		}
		for rank, part := range v.Parts {
			known := &published[i].Parts[rank]
			*known = cmp.Or(*known, part)
			contested[v.Number] = contested[v.Number] || part != 0 && part != *known
		}
	}
	published = slices.DeleteFunc(published, func(v Version) bool { return contested[v.Number] })
	for _, v := range append(published, fetched...) {
		if !slices.Contains(v.Parts, 0) && !slices.ContainsFunc(list, v.Within) {
			list = append(list, v)
		}
	}
	slices.SortStableFunc(list, func(a, b Version) int { return cmp.Compare(b.Number, a.Number) })
	return list
}

// Check reports whether holders of one version have all of a layout between them, with its types and shapes.
func Check(want *Layout, v Version, holders []Holder) error {
	trainers := 0
	for _, h := range holders {
		if h.Ticket == 0 {
			trainers++
		}
	}
	for i := range want.Slices {
		s, known := &want.Slices[i], false
		for _, h := range holders {
			if have := h.Layout.byName[s.Name]; have != nil {
				if o := &h.Layout.Slices[have[0]]; !s.sameTensor(o) {
					return fmt.Errorf("%w: %q is %s %v here, but %s %v in version %d at %s", ErrMismatch, s.Name, s.Type, s.Shape, o.Type, o.Shape, v.Number, h.Addr)
				}
				known = true
			}
		}
		if !known && trainers >= len(v.Parts) {
			return fmt.Errorf("%w: version %d has no tensor %q", ErrMismatch, v.Number, s.Name)
		}
		if _, missing := Assign(s.Name, s.Box, holders); len(missing) > 0 {
			return fmt.Errorf("%w %s of version %d", ErrNoHolder, s.Describe(missing[0]), v.Number)
		}
	}
	return nil
}

// Sources orders the holders of a version for a worker that is fetching it, best first.
//
// The workers form a chain in the order of their tickets, and each prefers its nearest predecessor. So every link carries the weights
// once, however many workers there are. A worker waits only for predecessors, which rules out a cycle. Those that can give it deltas come
// first, and successors that have finished come last.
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

// Assign takes each element of a box from the first holder that has it, and also returns the boxes that none has.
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
