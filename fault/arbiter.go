package fault

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// arbiter decides who pays for a mismatch. If a joiner on probation may be involved, it asks the group's members
// what they have called. If the established ones agree, the joiners that differ are evicted. Otherwise the
// group fails.
type arbiter struct {
	*env
	groups *groupTable
	judge  *judge
	tracer *tracer

	founders  Set // the ranks that are known never to have had a joiner
	inquiries []*inquiry
}

// inquiry is a mismatch for which the members are being asked.
type inquiry struct {
	Mismatched
	since   Time
	nextAt  Time     // when to ask again; 0: a survey is running
	answers []answer // the latest reply of each member
}

func (q *inquiry) op() waitfor.Op { return waitfor.Op{Group: q.Group, Seq: q.Seq} }

// answerOf returns the latest reply of a rank, or nil.
func (q *inquiry) answerOf(rank int) *answer {
	if i := slices.IndexFunc(q.answers, func(a answer) bool { return a.rank == rank }); i >= 0 {
		return &q.answers[i]
	}
	return nil
}

// called returns the ranks whose call is known.
func (q *inquiry) called() (ranks Set) {
	for _, a := range q.answers {
		if a.Caller.Call != "" {
			ranks.Add(a.rank)
		}
	}
	return ranks
}

func (b *arbiter) onMismatched(e Mismatched) {
	switch {
	case e.Cause == CauseOutOfStep:
		b.judge.suspectOutOfStep(e.Peer, e.Reason)
	case e.Cause == CauseProbation || waitfor.IsMessage(e.Seq):
		b.judge.suspectJoiner(e.Peer, e.Reason)
	case b.member(e.Peer) == nil || none(b.groups.members(e.Group).Minus(b.founders)):
		b.judge.failGroup(e.Group, e.Reason)
	default:
		b.inquiries = append(b.inquiries, &inquiry{Mismatched: e, since: b.now, nextAt: b.now})
	}
}

// advance asks the members whose call is not known yet.
func (b *arbiter) advance() {
	for _, q := range b.inquiries {
		if q.nextAt != 0 && b.now >= q.nextAt {
			q.nextAt = 0
			b.tracer.survey(q.op(), b.unknown(q), false, func(answers []answer) { b.onAnswers(q, answers) })
		}
	}
}

func (b *arbiter) unknown(q *inquiry) Set { return b.groups.members(q.Group).Minus(q.called()) }

func (b *arbiter) onAnswers(q *inquiry, answers []answer) {
	for _, a := range answers {
		if old := q.answerOf(a.rank); a.replied && old != nil {
			*old = a
		} else if a.replied {
			q.answers = append(q.answers, a)
		}
	}
	decided := b.decide(q)
	if decided {
		b.inquiries = slices.DeleteFunc(b.inquiries, func(x *inquiry) bool { return x == q })
		return
	}
	q.nextAt = b.now + max(b.cfg.BallotTimeout, min(b.now-q.since, b.cfg.HeartbeatLimit/8))
	if b.lasted(q.since, q.Timeout) { // the driver does not miss a member that has stopped after it arrived
		b.tracer.onOverdue(Overdue{q.Group, q.Seq, b.unknown(q)})
	}
}

// decide evicts joiners or fails the group, and reports whether the answers have sufficed for that.
func (b *arbiter) decide(q *inquiry) bool {
	own, peer := q.answerOf(b.self.Slot), q.answerOf(q.Peer.Slot)
	if own == nil || peer == nil {
		return false
	}
	// The seniors are the established members or, in a group without any, the joiner that came first.
	senior, junior := slices.MinFunc(q.answers, byAge).youth(), slices.MaxFunc(q.answers, byAge).youth()
	complete, impatient := none(b.unknown(q)), b.lasted(q.since, b.patience())
	members := b.groups.members(q.Group)
	seniors, model, agree := q.callsOf(senior)
	if noJoiner := junior == 0 && len(q.answers) == members.Len(); noJoiner || !agree {
		b.judge.failGroup(q.Group, q.Reason)
		return true
	}
	if ready := complete || impatient && senior == 0; !ready || model == nil {
		return false
	}
	culprits := slices.DeleteFunc(slices.Clone(q.answers), func(a answer) bool {
		return a.Caller.Call == "" || a.Caller.Digest == model.Digest
	})
	if len(culprits) == 0 { // the calls differ in what only two ranks know, such as the sizes of an all_to_all
		younger := slices.MaxFunc([]answer{*own, *peer}, byAge)
		twoJuniors := own != peer && min(own.youth(), peer.youth()) > senior
		switch {
		case !younger.onProbation():
			b.judge.failGroup(q.Group, q.Reason)
		case twoJuniors && !impatient:
			return false // a senior may find out which of them is wrong
		default:
			culprits = append(culprits, younger)
		}
	}
	for _, a := range culprits {
		why := fmt.Sprintf("it called %s, but %s called %s",
			describeCall(a.Caller.Call, q.op()), slots.Ranks(seniors.Slots()), model.Call)
		if a.Caller.Call == model.Call {
			why += " with other arguments (" + q.Reason + ")"
		}
		b.judge.suspectJoiner(b.at(a.rank).ID, why)
	}
	return true
}

// youth is 0 for an established member. It orders joiners on probation by their admission, and then by rank.
func (a answer) youth() uint64 {
	if !a.onProbation() {
		return 0
	}
	return a.Caller.Admitted*MaxSlots + uint64(a.rank)
}

func byAge(a, b answer) int { return cmp.Compare(a.youth(), b.youth()) }

// callsOf compares the known calls of the members that have this youth. It returns their
// ranks, one of their calls or nil, and whether all match.
func (q *inquiry) callsOf(youth uint64) (ranks Set, model *Caller, agree bool) {
	for i := range q.answers {
		c := &q.answers[i].Caller
		if q.answers[i].youth() != youth || c.Call == "" {
			continue
		}
		if model != nil && c.Digest != model.Digest {
			return ranks, model, false
		}
		model = c
		ranks.Add(q.answers[i].rank)
	}
	return ranks, model, true
}

func (b *arbiter) due() (at Time) {
	for _, q := range b.inquiries {
		at = earliest(at, q.nextAt)
	}
	return at
}

// newEpoch drops the inquiries. The driver reports a mismatch again if the view change has not ended it.
func (b *arbiter) newEpoch(joined Set) { b.inquiries, b.founders = nil, b.founders.Minus(joined) }
