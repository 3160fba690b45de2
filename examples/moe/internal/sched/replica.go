package sched

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/ep/route"
)

// Router chooses the replica of an expert that computes a rank's rows.
//
// Package ep sends all rows with the same expert id to one holder, so the Router gives each expert one alias id per replica. All aliases of
// an expert are placed on all its holders, and ep's routing spreads them over the live ones. Choosing an alias thus chooses a holder, and
// ep still reroutes the rows if that holder dies during the step.
//
// Reading an expert's weights costs as much as computing several rows, so each expert runs on one rank per layer. When several ranks have
// rows, an expert runs on its first live holder. When one rank has all rows, that rank balances the experts over their holders.
type Router struct {
	Aliases *route.Placement // the placement to give ep

	experts  *route.Placement
	replicas int
	rank     int
	active   route.Ranks
	table    route.Table // the holder of each alias

	rows, alias, used, load []int32
}

// weightCost is the time to read an expert's weights, in units of the time to compute one row.
const weightCost = 4

// NewRouter returns the router of one rank in one layer.
func NewRouter(p *route.Placement, rank int) *Router {
	n := 1
	for _, holders := range p.Replicas {
		n = max(n, len(holders))
	}
	r := &Router{
		Aliases: &route.Placement{Experts: p.Experts * n, Ranks: p.Ranks, Spread: true, Partial: p.Partial, Version: p.Version},
		experts: p, replicas: n, rank: rank,
		rows: make([]int32, p.Experts), alias: make([]int32, p.Experts), load: make([]int32, p.Ranks),
	}
	for a := range r.Aliases.Experts {
		r.Aliases.Replicas = append(r.Aliases.Replicas, p.Replicas[a/n])
	}
	r.table.Reset(r.Aliases, r.active, rank)
	return r
}

// Expert returns the expert that an alias stands for.
func (r *Router) Expert(alias int) int { return alias / r.replicas }

// SetActive tells the router which ranks are alive.
func (r *Router) SetActive(active route.Ranks) {
	if active != r.active {
		r.active = active
		r.table.Reset(r.Aliases, active, r.rank)
	}
}

// Covered reports whether every expert has a live replica.
func (r *Router) Covered() bool { return r.table.LostExperts() == 0 }

// Table returns where ep sends this rank's rows for each alias.
func (r *Router) Table() *route.Table { return &r.table }

// Route replaces each expert id by an alias. With balance it gives each expert, busiest first, to its least loaded holder.
func (r *Router) Route(ids []int32, balance bool) {
	clear(r.rows)
	clear(r.load)
	r.used = r.used[:0]
	for _, e := range ids {
		r.rows[e]++
		if r.rows[e] == 1 {
			r.used = append(r.used, e)
		}
	}
	if balance {
		slices.SortFunc(r.used, func(a, b int32) int { return int(r.rows[b] - r.rows[a]) })
	}
	for _, e := range r.used {
		holder := -1
		for _, h := range r.experts.Replicas[e] {
			if r.active.Has(h) && (holder < 0 || balance && r.load[h] < r.load[holder]) {
				holder = h
			}
		}
		a := int(e) * r.replicas
		if holder >= 0 {
			r.load[holder] += weightCost + r.rows[e]
			for r.table.Owner(a) != holder {
				a++
			}
		}
		r.alias[e] = int32(a)
	}
	for i, e := range ids {
		ids[i] = r.alias[e]
	}
}

// priorRows is added to each expert's load, so that the first few tokens do not sway the choice of primaries.
const priorRows = 64

// ChoosePrimaries returns a copy of p with each expert's holders reordered, so that the ranks have about equal work if every expert runs on
// its first holder. loads has the rows of each expert. An expert's cost is its load plus the mean load, which stands for the time to read
// its weights.
func ChoosePrimaries(p *route.Placement, loads []float64) *route.Placement {
	q := *p
	q.Replicas = make([][]int, p.Experts)
	costs, work, mean := make([]int64, p.Experts), make([]int64, p.Ranks), int64(0)
	for _, load := range loads {
		mean += int64(load) / int64(p.Experts)
	}
	var held []int
	for e, holders := range p.Replicas {
		q.Replicas[e], costs[e] = slices.Clone(holders), int64(loads[e])+mean+priorRows
		if len(holders) > 0 {
			held = append(held, e)
			work[holders[0]] += costs[e]
		}
	}
	slices.SortStableFunc(held, func(a, b int) int { return cmp.Compare(costs[b], costs[a]) })
	for moved := true; moved; { // this ends, because each move lowers the sum of the squares of work
		moved = false
		for _, e := range held {
			holders := q.Replicas[e]
			for i, rank := range holders {
				if work[rank]+costs[e] < work[holders[0]] {
					work[rank], work[holders[0]] = work[rank]+costs[e], work[holders[0]]-costs[e]
					holders[0], holders[i], moved = rank, holders[0], true
				}
			}
		}
	}
	return &q
}
