package elastic

import (
	"slices"

	"github.com/serry-project/serry/ep/eplb"
)

const (
	// priorLoad is added to each expert's token count, so that random differences among a few tokens do not
	// move experts.
	priorLoad = 64
	// recoveryTolerance limits the tolerance of the plan that gives a recovered rank its load back.
	recoveryTolerance = 0.02
)

// targetOf plans the layouts of all layers, and returns the experts that they assign to one rank. Both the
// result and loads use replica.index to identify an expert.
func (r roster) targetOf(rank int, loads []int64, tolerance float64) ([]int, error) {
	if tolerance < 1 && slices.ContainsFunc(r, func(m member) bool { return m.recovered }) {
		tolerance = min(tolerance, recoveryTolerance)
	}
	target := []int{}
	experts, given := r[rank].experts, make([]int, len(r))
	p := eplb.Problem{Loads: make([]float64, experts), Hosts: r.hosts(), Tolerance: tolerance}
	for layer, current := range r.layouts() {
		for e := range p.Loads {
			p.Loads[e] = float64(max(loads[layer*experts+e], 0) + priorLoad)
		}
		p.Current = current
		l, err := r.planLayer(p, given)
		if err != nil {
			return nil, err
		}
		for _, e := range l[rank] {
			if e != eplb.Empty {
				target = append(target, layer*experts+e)
			}
		}
	}
	slices.Sort(target)
	return target, nil
}

// planLayer places one layer on the ranks that stay. A leaving rank keeps the experts that would lack a replica.
// given counts the missing experts that each rank has got in the layers so far.
func (r roster) planLayer(p eplb.Problem, given []int) (eplb.Layout, error) {
	staying, current := r.without(func(m member) bool { return m.leaving }), p.Current
	if staying.first() < 0 {
		return nil, ErrNoRoom
	}
	if isStart := len(slices.Concat(current...)) == 0; !isStart {
		p.Current = staying.assignMissing(current, len(p.Loads), given)
	}
	l, err := staying.place(p)
	if err != nil {
		return nil, err
	}
	// The plan that balances the load adds the replicas that a repair has left out. It never comes while a load fails.
	mayPostpone := !slices.ContainsFunc(staying, func(m member) bool { return m.loadFailed })
	if p.Tolerance < 1 { // a repair comes first, and makes the fewest copies
		l = staying.spareSlowRanks(p, l)
	} else if mayPostpone && staying.loadsWaitForCopies(l, current, len(p.Loads)) {
		l = p.Current // it adds no second replicas
	}
	staying.avoidFailedLoads(l, current, len(p.Loads), given)
	holders, least := holdersOf(l, len(p.Loads)), r.keptInDrain()
	for rank, m := range r {
		if m.leaving {
			covered := func(e int) bool { return len(holders[e]) >= least }
			l[rank] = slices.DeleteFunc(slices.Clone(current[rank]), covered)
		}
	}
	return l, nil
}

// without returns a roster in which some more ranks count as lost.
func (r roster) without(lost func(member) bool) roster {
	r = slices.Clone(r)
	for rank, m := range r {
		if lost(m) {
			r[rank] = member{}
		}
	}
	return r
}

func (r roster) place(p eplb.Problem) (eplb.Layout, error) {
	if r.first() < 0 {
		return nil, ErrNoRoom
	}
	p.Slots = r.plannedSlots()
	l, err := eplb.Place(p)
	if err == nil {
		addReplicas(l, p.Hosts, len(p.Loads), r[r.first()].minReplicas)
	}
	return l, err
}

// spareSlowRanks plans as if the ranks whose slowness lasts were lost, but lets them keep their experts. It
// returns the usual layout instead if that protects any expert better.
func (r roster) spareSlowRanks(p eplb.Problem, usual eplb.Layout) eplb.Layout {
	slow := func(m member) bool { return m.lasting }
	if !slices.ContainsFunc(r, slow) {
		return usual
	}
	l, err := r.without(slow).place(p)
	if err != nil {
		return usual
	}
	for rank, m := range r {
		if m.lasting {
			l[rank] = p.Current[rank][:min(len(p.Current[rank]), m.slots)]
		}
	}
	before, wanted := holdersOf(usual, len(p.Loads)), r[r.first()].minReplicas
	for e, after := range holdersOf(l, len(p.Loads)) {
		if len(after) < min(len(before[e]), wanted) || r.onTwoHosts(before[e]) && !r.onTwoHosts(after) {
			return usual
		}
	}
	return l
}

func (r roster) onTwoHosts(ranks []int) bool {
	return slices.ContainsFunc(ranks, func(rank int) bool { return r[rank].host != r[ranks[0]].host })
}

// holdersOf returns the ranks that hold each expert.
func holdersOf(l eplb.Layout, experts int) [][]int {
	holders := make([][]int, experts)
	for rank, slots := range l {
		for _, e := range slots {
			if e != eplb.Empty {
				holders[e] = append(holders[e], rank)
			}
		}
	}
	return holders
}
