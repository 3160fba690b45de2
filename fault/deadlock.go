package fault

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// waitGraph is the wait-for graph that the answers of one trace show. It tells which ranks are the cause of a
// deadlock.
type waitGraph struct {
	waiters []answer           // one answer of each rank that was in the same wait in all of its replies
	absent  map[waitfor.Op]Set // the ranks that have not arrived at each operation

	established Set // the ranks in waiters that are not on probation
	running     Set // the ranks that were asked, and are not in waiters

	contradicted Set // the joiners that wait in the same collective as an established rank, with another call
}

func newWaitGraph(answers []answer) *waitGraph {
	g := &waitGraph{absent: map[waitfor.Op]Set{}}
	waits := map[int]waitfor.Op{}
	for _, a := range answers {
		if a.hasArrived() {
			continue
		}
		g.absent[a.op] = g.absent[a.op].Or(SetOf(a.rank))
		before, known := waits[a.rank]
		if a.WaitGroup == 0 || known && before != a.waitsIn() {
			g.running.Add(a.rank)
		}
		if !known {
			waits[a.rank] = a.waitsIn()
			g.waiters = append(g.waiters, a)
		}
	}
	g.waiters = slices.DeleteFunc(g.waiters, func(a answer) bool { return g.running.Has(a.rank) })
	for _, a := range g.waiters {
		if !a.onProbation() {
			g.established.Add(a.rank)
		}
	}
	g.compareCalls(answers)
	return g
}

// compareCalls finds the joiners whose calls differ from those of the established ranks among the answers.
func (g *waitGraph) compareCalls(answers []answer) {
	models := map[waitfor.Op]uint64{}
	for _, a := range answers {
		if !a.onProbation() && a.waitsInKnownCollective() {
			models[a.waitsIn()] = a.Caller.WaitDigest
		}
	}
	for _, a := range g.waiters {
		model, known := models[a.waitsIn()]
		if differs := known && model != a.Caller.WaitDigest; differs && a.onProbation() && a.waitsInKnownCollective() {
			g.contradicted.Add(a.rank)
		}
	}
}

// findCulprits passes the culprits of a graph to report. If several joiners wait, it first asks all members what
// they wait in. The established ranks that have arrived can tell which joiner is wrong, but they are not in the
// graph, because no rank waits for them.
func (t *tracer) findCulprits(g *waitGraph, report func(Set)) {
	culprits := g.culprits()
	if joiners := len(g.waiters) - g.established.Len(); joiners < 2 || none(culprits) {
		report(culprits)
		return
	}
	t.survey(waitfor.Op{}, t.all, false, func(answers []answer) {
		g.compareCalls(answers)
		report(g.culprits().Minus(g.movedOn(answers)))
	})
}

// movedOn returns the waiters that later answers show outside the wait that the graph has for them.
func (g *waitGraph) movedOn(later []answer) (ranks Set) {
	for _, before := range g.waiters {
		i := slices.IndexFunc(later, func(a answer) bool { return a.rank == before.rank })
		if i >= 0 && later[i].replied && later[i].waitsIn() != before.waitsIn() {
			ranks.Add(before.rank)
		}
	}
	return ranks
}

// stuck returns those of the given waiters that would wait for ever even if all other ranks were evicted.
func (g *waitGraph) stuck(ranks Set) Set {
	for before := (Set{}); before != ranks; {
		before = ranks
		for i := range g.waiters {
			a := &g.waiters[i]
			blockers := a.Missing.And(g.absent[a.waitsIn()]).And(ranks)
			if none(blockers) || !none(a.Caller.AnyOf.Minus(blockers)) {
				ranks.Del(a.rank)
			}
		}
	}
	return ranks
}

// culprits returns the joiners whose eviction ends all deadlocks. There are none if the established members are
// deadlocked among themselves.
func (g *waitGraph) culprits() Set { return g.culpritsAgainst(g.established) }

// culpritsAgainst adds the other waiters to the kept ones, one by one, and returns those that cause a deadlock.
// Those that wait in the same operation as a kept rank come first, and then those that joined earlier. Those whose
// call an established rank contradicts come last.
func (g *waitGraph) culpritsAgainst(kept Set) (culprits Set) {
	if !none(g.stuck(kept)) {
		return Set{}
	}
	var others []answer
	company := map[waitfor.Op]int{}
	for _, a := range g.waiters {
		if !kept.Has(a.rank) {
			others = append(others, a)
		} else {
			company[a.waitsIn()]++
		}
	}
	slices.SortFunc(others, func(a, b answer) int {
		return cmp.Or(cmp.Compare(company[b.waitsIn()], company[a.waitsIn()]), byAge(a, b))
	})
	isContradicted := func(a answer) bool { return g.contradicted.Has(a.rank) }
	last := slices.DeleteFunc(slices.Clone(others), func(a answer) bool { return !isContradicted(a) })
	for _, a := range append(slices.DeleteFunc(others, isContradicted), last...) {
		if with := kept.Or(SetOf(a.rank)); none(g.stuck(with)) {
			kept = with
		} else {
			culprits.Add(a.rank)
		}
	}
	return culprits
}

// describe says what a culprit waits in, and what the ranks that it waits for are waiting in.
func (g *waitGraph) describe(culprit int) string {
	own := g.waiters[slices.IndexFunc(g.waiters, func(a answer) bool { return a.rank == culprit })]
	awaited := own.Missing.And(g.absent[own.waitsIn()])
	if established := awaited.And(g.established); !none(established) {
		awaited = established
	}
	var ranks Set
	theirs := ""
	for _, a := range g.waiters {
		if awaited.Has(a.rank) && (theirs == "" || theirs == a.describeWait()) {
			theirs = a.describeWait()
			ranks.Add(a.rank)
		}
	}
	return fmt.Sprintf("it called %s, but %s called %s, which is a deadlock",
		own.describeWait(), slots.Ranks(ranks.Slots()), theirs)
}

func (a *answer) describeWait() string { return describeCall(a.Caller.WaitCall, a.waitsIn()) }

// describeCall names a call and its group. Without the driver's text for the call, it names the operation.
func describeCall(call string, op waitfor.Op) string {
	switch {
	case call == "":
		return op.String()
	case op.Group == worldGroup:
		return call + " in the world's group"
	}
	return fmt.Sprintf("%s in group %x", call, op.Group)
}

func (a *answer) waitsInKnownCollective() bool {
	return a.Caller.WaitCall != "" && !waitfor.IsMessage(a.WaitSeq)
}

func (a *answer) hasArrived() bool  { return a.replied && a.reached().At(a.op.Seq) }
func (a *answer) onProbation() bool { return a.Caller.Admitted != 0 }
