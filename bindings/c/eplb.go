//go:build linux && cgo

package main

// #include "calls.h"
import "C"

import (
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
)

//export goEPLB
func goEPLB(problem C.eplb_problem_in, placement *C.int32_t, e *C.serry_error) (code C.int) {
	defer caught(&code, e)
	p, err := read(problem)
	if err = first(given("serry_eplb", "problem", problem), err, given("serry_eplb", "loads", p.loads), given("serry_eplb", "placement", placement)); err != nil {
		return fail(e, err, nil, 0)
	}
	if p.ranks == 0 || p.ranks > route.MaxRanks || p.places%p.ranks != 0 || p.places > eplb.MaxSlots || p.experts > route.MaxExperts {
		return fail(e, refuse(C.SERRY_ERR_ARGUMENT, "%d experts in %d slots on %d ranks: want 1 to %d ranks with equally many slots, at most %d in all",
			p.experts, p.places, p.ranks, route.MaxRanks, eplb.MaxSlots), nil, 0)
	}
	layout, err := placeExperts(&p)
	if err != nil {
		return fail(e, refuse(C.SERRY_ERR_ARGUMENT, "%v", err), nil, 0)
	}
	out, perRank := array[int32](placement, int(p.places)), int(p.places/p.ranks)
	for i := range out {
		out[i] = eplb.Empty
		if len(layout[i/perRank]) > 0 {
			out[i] = int32(layout[i/perRank][i%perRank])
		}
	}
	return C.SERRY_OK
}

func placeExperts(c *C.serry_eplb_problem) (eplb.Layout, error) {
	ranks, perRank, hosts := int(c.ranks), int(c.places/c.ranks), max(int(c.hosts), 1)
	p := eplb.Problem{Loads: array[float64](c.loads, int(c.experts)), Slots: slices.Repeat([]int{perRank}, ranks), Fill: true, Tolerance: float64(c.tolerance)}
	switch {
	case c.algorithm == C.SERRY_EPLB_DEEPSEEK && c.active == nil:
		return eplb.DeepSeek(p.Loads, int(c.places), max(int(c.groups), 1), hosts, ranks)
	case c.algorithm != C.SERRY_EPLB_COVER:
		return nil, errors.New("want the algorithm cover, or deepseek without a list of active ranks")
	case hosts > ranks:
		return nil, fmt.Errorf("%d hosts for %d ranks", hosts, ranks)
	}
	for r := range ranks {
		p.Hosts = append(p.Hosts, uint64(r*hosts/ranks))
		if c.active != nil && array[uint8](c.active, ranks)[r] == 0 {
			p.Slots[r] = 0
		}
		if c.current != nil {
			slots := make([]int, perRank)
			for i, expert := range array[int32](c.current, int(c.places))[r*perRank:][:perRank] {
				slots[i] = int(expert)
			}
			p.Current = append(p.Current, slots)
		}
	}
	return eplb.Place(p)
}
