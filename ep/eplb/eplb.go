// Package eplb decides which ranks hold which experts of a mixture-of-experts layer, from the experts' loads.
//
// Place protects against failures first and balances second. DeepSeek only balances, as DeepSeek's EPLB does. The package is pure, and
// gives the same layout for the same input on every machine, so each rank can compute it by itself.
package eplb

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/serry-project/serry/ep/route"
)

// Empty marks a slot without an expert. In this package, a slot is the room for one expert on a rank.
const Empty = -1

// MaxSlots is the maximum number of slots of all ranks together.
const MaxSlots = 1 << 17

// ErrInvalid is wrapped by every error of this package.
var ErrInvalid = errors.New("eplb: invalid input")

func invalid(format string, a ...any) error {
	return fmt.Errorf("%w: %s", ErrInvalid, fmt.Sprintf(format, a...))
}

// Layout lists, for each rank, the expert in each of its slots, or Empty. A rank that is lost has no slots.
type Layout [][]int

// Problem is the input of Place.
type Problem struct {
	// Loads has the number of tokens of each expert, in any unit. If all are zero, they count as equal.
	Loads []float64
	// Slots has the number of experts that each rank can hold: 0 for one that is lost, or is to hold none.
	Slots []int
	// Hosts has a number for each rank that is equal for ranks which can fail together. nil means one host.
	Hosts []uint64

	// Current is the layout that the ranks hold now, or nil. It may have fewer ranks than Slots. If a rank has more entries than Slots
	// allows, the extra ones are dropped. With a Current layout, free slots are filled only where that improves coverage or balance, unless
	// Fill is set. Without one, all slots are filled.
	Current Layout
	Fill    bool
	// Tolerance is the fraction by which the balance may be worse than the best one, if that moves fewer experts. 0 selects 0.02. With 1,
	// experts move only to improve coverage.
	Tolerance float64
}

func checkLoads(loads []float64) error {
	if len(loads) == 0 || len(loads) > route.MaxExperts {
		return invalid("loads of %d experts; want 1 to %d", len(loads), route.MaxExperts)
	}
	for e, x := range loads {
		if !(x >= 0) || math.IsInf(x, 0) {
			return invalid("the load of expert %d is %v; want a finite number that is not negative", e, x)
		}
	}
	return nil
}

func checkHosts(hosts []uint64, ranks int) error {
	switch {
	case ranks == 0 || ranks > route.MaxRanks:
		return invalid("%d ranks; want 1 to %d", ranks, route.MaxRanks)
	case hosts != nil && len(hosts) != ranks:
		return invalid("hosts of %d ranks, but there are %d", len(hosts), ranks)
	}
	return nil
}

func checkTotal(slots, experts int) error {
	switch {
	case slots < experts:
		return invalid("%d slots cannot hold %d experts; add slots or ranks", slots, experts)
	case slots > MaxSlots:
		return invalid("more than %d slots", MaxSlots)
	}
	return nil
}

func (p *Problem) check() error {
	if err := errors.Join(checkLoads(p.Loads), checkHosts(p.Hosts, len(p.Slots)), p.Current.check(len(p.Loads))); err != nil {
		return err
	}
	total := 0
	for r, n := range p.Slots {
		if n < 0 {
			return invalid("rank %d has %d slots", r, n)
		}
		total += min(n, MaxSlots+1)
	}
	switch {
	case len(p.Current) > len(p.Slots):
		return invalid("the current layout has %d ranks, but there are %d; give a lost rank 0 slots", len(p.Current), len(p.Slots))
	case !(p.Tolerance >= 0 && p.Tolerance <= 1):
		return invalid("the tolerance is %v; want 0 to 1", p.Tolerance)
	}
	return checkTotal(total, len(p.Loads))
}

func (l Layout) check(experts int) error {
	for r, slots := range l {
		for i, e := range slots {
			if e < Empty || e >= experts {
				return invalid("slot %d of rank %d holds expert %d; want -1 to %d", i, r, e, experts-1)
			}
		}
	}
	return nil
}

// holders returns the distinct ranks that hold each expert, in ascending order.
func (l Layout) holders(experts int) [][]int {
	holders := make([][]int, experts)
	for r, slots := range l {
		for _, e := range slots {
			if e != Empty && !slices.Contains(holders[e], r) {
				holders[e] = append(holders[e], r)
			}
		}
	}
	return holders
}

// Placement converts the layout to the form that package ep uses. The placement spreads each expert's rows evenly over its holders, as
// Evaluate assumes.
func (l Layout) Placement(experts int) (*route.Placement, error) {
	if err := l.check(experts); err != nil {
		return nil, err
	}
	p := &route.Placement{Experts: experts, Ranks: len(l), Replicas: l.holders(max(experts, 0)), Spread: true}
	if err := p.Validate(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	return p, nil
}

// LayoutOf returns the layout of a valid placement, with each rank's experts in ascending order and no empty slot.
func LayoutOf(p *route.Placement) Layout {
	l := make(Layout, p.Ranks)
	for e, ranks := range p.Replicas {
		for _, r := range ranks {
			l[r] = append(l[r], e)
		}
	}
	return l
}

// Move is an expert that a rank must fetch.
type Move struct {
	Expert int `json:"expert"`
	Rank   int `json:"rank"`
	Slot   int `json:"slot"`
	// Sources are the ranks that hold it before the change. If there is none, it must come from storage.
	Sources []int `json:"sources"`
}

// Moves lists the experts that the ranks must fetch to get from one layout to another, ordered by rank and slot. A rank that has no slots
// in the new layout counts as lost, and is not listed as a source.
func Moves(from, to Layout) (moves []Move) {
	holders := map[int][]int{}
	for r, slots := range from[:min(len(from), len(to))] {
		for _, e := range slots {
			if len(to[r]) > 0 && !slices.Contains(holders[e], r) {
				holders[e] = append(holders[e], r)
			}
		}
	}
	for r, slots := range to {
		for i, e := range slots {
			if e != Empty && !slices.Contains(holders[e], r) && slices.Index(slots, e) == i {
				moves = append(moves, Move{e, r, i, slices.Clone(holders[e])})
			}
		}
	}
	return moves
}
