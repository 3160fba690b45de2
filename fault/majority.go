package fault

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// stepVote decides who pays for a deadlock that involves a step of experts. It asks the members of the step's
// group where they are. If most established ones are at one place, the ranks that block them are evicted,
// unless an expert needs those. Otherwise the groups of the cycle fail.
type stepVote struct {
	tracer  *tracer
	cycle   []answer
	step    waitfor.Op
	members Set
}

// whereabouts is a member's vote: the step with its place if it has arrived there, and otherwise what it waits in.
type whereabouts struct {
	op    waitfor.Op
	place uint64
}

// voteOnStep starts a vote if a rank of a confirmed cycle waits in a step, and reports whether one does.
func (t *tracer) voteOnStep(cycle []answer) bool {
	i := slices.IndexFunc(cycle, func(a answer) bool { return !none(a.Caller.Step) })
	if i >= 0 {
		v := &stepVote{t, cycle, cycle[i].waitsIn(), cycle[i].Caller.Step}
		t.survey(v.step, v.members, true, v.onAnswers)
	}
	return i >= 0
}

func (v *stepVote) onAnswers(answers []answer) {
	voters := slices.DeleteFunc(slices.Clone(answers), func(a answer) bool {
		return a.op != v.step || a.onProbation()
	})
	majority, model := majorityOf(voters)
	var culprits Set
	if model != nil {
		culprits = inOtherPlaces(voters, model)
	}
	if model != nil && none(culprits) {
		g := newWaitGraph(answers)
		culprits = g.culpritsAgainst(g.established.Minus(v.members.Minus(majority)))
	}
	if none(culprits) {
		if !slices.ContainsFunc(voters, isOnItsWay) { // otherwise the timeout is reported again
			v.tracer.failCycle(v.cycle)
		}
		return
	}
	theirs := fmt.Sprintf("%s called %s", slots.Ranks(majority.Slots()), model.describeVote())
	v.tracer.start(trace{root: v.step, shallow: true, without: culprits, report: func(again []answer) {
		v.evict(again, culprits, theirs)
	}}, v.members.Or(culprits))
}

// evict concludes the vote, once the members have said whether an expert needs the culprits.
func (v *stepVote) evict(answers []answer, culprits Set, theirs string) {
	t := v.tracer
	if slices.ContainsFunc(answers, func(a answer) bool { return a.Caller.Needs }) {
		t.failCycle(v.cycle)
		return
	}
	for _, a := range answers {
		if culprits.Has(a.rank) && a.replied {
			why := fmt.Sprintf("it called %s, but %s, which is a deadlock", a.describeVote(), theirs)
			t.judge.suspectOutOfStep(t.at(a.rank).ID, why)
		}
	}
}

// majorityOf returns the ranks that are at the same place as more than half of the voters, and one of their
// answers. That is nil if there is no such place.
func majorityOf(voters []answer) (majority Set, model *answer) {
	camps := map[whereabouts]Set{}
	for i, a := range voters {
		at := whereabouts{op: a.waitsIn()}
		if a.hasArrived() {
			at = whereabouts{a.op, a.Caller.Place}
		}
		camp := camps[at].Or(SetOf(a.rank))
		camps[at] = camp
		if at.op.Group != 0 && 2*camp.Len() > len(voters) {
			majority, model = camp, &voters[i]
		}
	}
	return majority, model
}

// inOtherPlaces returns the voters that are in the majority's step, but for another layer. A rank that waits for
// one of those elsewhere is not at fault.
func inOtherPlaces(voters []answer, model *answer) (ranks Set) {
	for _, a := range voters {
		bothCalled := a.Caller.Call != "" && model.Caller.Call != ""
		if bothCalled && a.Caller.Place != model.Caller.Place {
			ranks.Add(a.rank)
		}
	}
	return ranks
}

// isOnItsWay reports whether a rank is still in its program, so that it will either vote or be late.
func isOnItsWay(a answer) bool { return a.replied && !a.hasArrived() && a.WaitGroup == 0 }

func (a *answer) describeVote() string {
	if a.hasArrived() {
		return describeCall(a.Caller.Call, a.op)
	}
	return a.describeWait()
}
