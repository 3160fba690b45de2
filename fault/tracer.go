package fault

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// tracer finds the member that is responsible when an operation times out. It follows the wait-for graph: it asks each missing rank
// what that rank is waiting for, and then asks the ranks in the reply. It also answers the questions of other members' tracers.
//
// A rank is late if it does not reply, or if it has not arrived and waits for nothing. A rank that an admission holds in a Boundary
// is not late. A cycle of waits is a deadlock. The replies are from different moments, so a cycle is asked a second time. If each
// rank is still in the same wait, then all of them were waiting at once.
type tracer struct {
	*env
	detector *detector
	groups   *groupTable
	judge    *judge

	onProbation bool // this process was on probation at the driver's last Waiting event

	lastToken uint64
	traces    []trace
	overdue   []waitfor.Op   // the latest operations that have timed out here
	idle      []idleRank     // ranks that have replied that they wait for nothing
	incoming  []pendingQuery // questions from other members that wait for the driver's Waiting event
}

const (
	maxOverdue    = 64
	maxRemembered = 4 * MaxSlots // the most entries in tracer.idle, and in tracer.incoming
)

// trace is one walk through the wait-for graph.
type trace struct {
	token   uint64
	root    waitfor.Op // the operation that has timed out
	answers []answer
	cycle   []answer // the cycle that an earlier trace has found, if this trace only confirms it; otherwise nil

	missing Set        // the ranks that root waits for; a joiner on probation asks the other members of the group too
	graph   *waitGraph // set with cycle, if the cycle needs a joiner on probation

	// These are set in a survey, which blames no rank.
	report  func([]answer)
	shallow bool // it asks only about root
	without Set  // see Caller.Needs
}

// question asks a rank whether it has arrived at an operation.
type question struct {
	rank int
	op   waitfor.Op
}

// answer holds a question, and the reply to it if there is one yet.
type answer struct {
	question
	askedAt  Time
	deadline Time
	replied  bool
	timedOut bool
	waitReply
}

// idleRank records the first reply in which a rank had not arrived and waited for nothing.
type idleRank struct {
	question
	at     Time
	waited Time // the rank's total waiting time in that reply (waitReply.Waited)
}

type pendingQuery struct {
	token uint64 // the token of the AskWaiting effect that asked the driver
	from  ID
	query waitQuery
}

// onOverdue starts a trace, unless one is running for this operation.
func (t *tracer) onOverdue(e Overdue) {
	op := waitfor.Op{Group: e.Group, Seq: e.Seq}
	if !slices.Contains(t.overdue, op) {
		t.overdue = appendBounded(t.overdue, op, maxOverdue)
	}
	if slices.ContainsFunc(t.traces, func(x trace) bool { return x.root == op && x.report == nil }) {
		return
	}
	missing := e.Missing
	missing.Del(t.self.Slot)
	if t.onProbation {
		missing = missing.Or(t.groups.members(e.Group))
	}
	t.start(trace{root: op, missing: e.Missing}, missing)
}

// survey asks ranks about an operation that has not timed out, and passes the answers to report, unless the epoch
// ends first. With follow, it goes on to the ranks that those wait for.
func (t *tracer) survey(op waitfor.Op, ranks Set, follow bool, report func([]answer)) {
	t.start(trace{root: op, report: report, shallow: !follow}, ranks)
}

// start begins a trace by asking ranks about its root.
func (t *tracer) start(x trace, ranks Set) {
	t.lastToken++
	x.token = t.lastToken
	t.askAll(&x, ranks, x.root)
	t.traces = append(t.traces, x)
}

// appendBounded appends x, and drops the oldest item if the list would exceed limit.
func appendBounded[T any](list []T, x T, limit int) []T {
	if len(list) >= limit {
		list = list[1:]
	}
	return append(list, x)
}

func (t *tracer) askAll(x *trace, ranks Set, op waitfor.Op) {
	for rank := ranks.Next(0); rank >= 0; rank = ranks.Next(rank + 1) {
		t.ask(x, question{rank, op})
	}
}

// ask sends a question, unless the trace has asked it before.
func (t *tracer) ask(x *trace, q question) {
	p := t.at(q.rank)
	if p == nil || slices.ContainsFunc(x.answers, func(a answer) bool { return a.question == q }) {
		return
	}
	x.answers = append(x.answers, answer{question: q, askedAt: t.now, deadline: t.now + t.replyLimit(p)})
	t.send(p.ID, waitQuery{t.header(), x.token, q.op.Group, q.op.Seq, x.without})
}

// replyLimit returns how long a member may take to reply. A member of another host gets at least HeartbeatLimit, because a shorter delay
// may be the network's fault. So does a member of this host whose link has recently been full of data.
func (t *tracer) replyLimit(p *Member) Time {
	carried := t.detector.carried[p.Slot]
	if p.Host == t.host && (carried == 0 || t.now-carried > t.longLimit()) {
		return t.cfg.AskTimeout
	}
	return t.longLimit()
}

func (t *tracer) longLimit() Time { return max(t.cfg.AskTimeout, t.cfg.HeartbeatLimit) }

// extendDeadlines gives a rank more time to reply, because the question or the reply may be queued behind data.
func (t *tracer) extendDeadlines(rank int) {
	for _, x := range t.traces {
		for i := range x.answers {
			if a := &x.answers[i]; a.rank == rank && !a.timedOut {
				a.deadline = min(t.now+t.longLimit(), a.askedAt+maxExtensions*t.longLimit())
			}
		}
	}
}

// onQuery asks the driver what this process is waiting for. onWaiting sends the reply.
func (t *tracer) onQuery(from ID, x waitQuery) {
	t.lastToken++
	t.incoming = appendBounded(t.incoming, pendingQuery{t.lastToken, from, x}, maxRemembered)
	t.emit(AskWaiting{t.lastToken, x.Group, x.Seq, x.Without})
}

func (t *tracer) onWaiting(e Waiting) {
	t.onProbation = e.Caller.Admitted != 0
	i := slices.IndexFunc(t.incoming, func(q pendingQuery) bool { return q.token == e.Token })
	if i < 0 {
		return
	}
	q := t.incoming[i]
	t.incoming = slices.Delete(t.incoming, i, i+1)
	// A joiner's call may be a mistake, so its timeout is no reason for the asking member to blame anyone.
	over := !t.onProbation && slices.Contains(t.overdue, waitfor.Op{Group: e.Group, Seq: e.Seq})
	t.send(q.from, waitReply{
		header: t.header(), Token: q.query.Token, Group: q.query.Group, Seq: q.query.Seq, Arrived: e.Arrived, Owes: e.Owes,
		WaitGroup: e.Group, WaitSeq: e.Seq, Missing: e.Missing, Over: over,
		Held: e.Held, Concurrent: e.Concurrent, Waited: e.Waited, Caller: e.Caller,
	})
}

// onReply records a reply. If the rank is waiting in another operation, the trace continues with the ranks that it waits for.
func (t *tracer) onReply(from ID, reply waitReply) {
	i := slices.IndexFunc(t.traces, func(x trace) bool { return x.token == reply.Token })
	if i < 0 {
		return
	}
	x, q := &t.traces[i], question{from.Slot, waitfor.Op{Group: reply.Group, Seq: reply.Seq}}
	j := slices.IndexFunc(x.answers, func(a answer) bool { return a.question == q && !a.replied })
	if j < 0 {
		return
	}
	if x.report != nil { // a survey also follows the waits that make no rank late
		reply.Missing = reply.Missing.Or(reply.Caller.AnyOf)
		if reply.WaitGroup == 0 && reply.Caller.Boundary != 0 {
			reply.WaitGroup, reply.WaitSeq, reply.Missing = waitfor.Boundaries, reply.Caller.Boundary, t.all
		}
	}
	x.answers[j].replied, x.answers[j].waitReply = true, reply
	if x.shallow {
		return
	}
	if !reply.reached().At(reply.Seq) && reply.WaitGroup != 0 && x.cycle == nil {
		t.askAll(x, reply.Missing, reply.waitsIn())
	}
}

// finishTraces concludes the traces in which every question has a reply or has timed out.
func (t *tracer) finishTraces() {
	for i := 0; i < len(t.traces); i++ {
		x := t.traces[i]
		open := false
		for j := range x.answers {
			a := &x.answers[j]
			if !a.replied && t.now >= a.deadline && a.rank != t.self.Slot {
				a.timedOut = true
			}
			open = open || !a.replied && !a.timedOut && t.now < a.deadline
		}
		if open {
			continue
		}
		t.traces = slices.Delete(t.traces, i, i+1)
		i--
		switch {
		case x.report != nil:
			x.report(x.answers)
		case x.cycle == nil:
			t.conclude(&x)
		default:
			t.confirmDeadlock(&x)
		}
	}
}

// conclude suspects the late ranks of a trace. If it has none but a cycle, a second trace is started to confirm the cycle.
//
// Established members are not late for a call that only joiners on probation have made. The joiner is evicted instead.
func (t *tracer) conclude(x *trace) {
	alone, call := t.onProbation && x.lacksEstablished(), x.callOf(t.self.Slot)
	x.answers = slices.DeleteFunc(x.answers, func(a answer) bool { return t.onProbation && x.isBystander(&a) })
	late, cycle := analyse(x.root, x.answers)
	late = slices.DeleteFunc(late, func(a answer) bool { return !a.timedOut && !t.staysIdle(&a) })
	idleAtRoot := func(a answer) bool { return a.op == x.root && a.replied && !a.onProbation() }
	if alone && slices.ContainsFunc(late, idleAtRoot) {
		if !x.holdsUpEstablished(late) {
			t.judge.suspectJoiner(t.self, describeAlone(call, x.root))
		}
		return
	}
	for _, a := range late {
		if p := t.at(a.rank); p != nil {
			// Programs written for gloo search the message for " timeout ", including the spaces.
			why := waitfor.Late(a.summary()) + " (the timeout expired)"
			t.judge.suspectLate(suspicion{ID: p.ID, Kind: CauseLate, Group: a.op.Group, Seq: a.op.Seq, Why: why})
		}
	}
	if len(late) > 0 || len(cycle) == 0 {
		return
	}
	t.lastToken++
	second := trace{token: t.lastToken, root: x.root, cycle: cycle}
	if isJoiner := func(a answer) bool { return a.onProbation() }; slices.ContainsFunc(cycle, isJoiner) {
		_, second.cycle = analyse(x.root, slices.DeleteFunc(slices.Clone(x.answers), isJoiner))
		if second.cycle == nil {
			second.cycle, second.graph = cycle, newWaitGraph(x.answers)
		}
	}
	for _, a := range second.cycle {
		t.ask(&second, a.question)
	}
	t.traces = append(t.traces, second)
}

// isBystander reports whether a rank was asked about the root although that does not wait for it.
func (x *trace) isBystander(a *answer) bool { return a.op == x.root && !x.missing.Has(a.rank) }

// lacksEstablished reports whether the root's group has established members, and none of them has made the call.
func (x *trace) lacksEstablished() (lacks bool) {
	for _, a := range x.answers {
		if a.op != x.root || a.onProbation() {
			continue
		}
		if a.hasArrived() || !a.replied && x.isBystander(&a) {
			return false
		}
		lacks = true
	}
	return lacks
}

// holdsUpEstablished reports whether an established member waits for a late rank in a collective operation. That
// explains why it has not reached the root, and its own timeout decides about the late rank.
func (x *trace) holdsUpEstablished(late []answer) bool {
	var awaited Set
	for _, a := range x.answers {
		if !a.onProbation() && a.WaitGroup != 0 && !waitfor.IsMessage(a.WaitSeq) {
			awaited = awaited.Or(a.Missing)
		}
	}
	return slices.ContainsFunc(late, func(a answer) bool { return awaited.Has(a.rank) })
}

// callOf returns a rank's call for the root, or "".
func (x *trace) callOf(rank int) string {
	for _, a := range x.answers {
		if a.question == (question{rank, x.root}) {
			return a.Caller.Call
		}
	}
	return ""
}

func describeAlone(call string, op waitfor.Op) string {
	return fmt.Sprintf("it called %s, but the others called nothing there (the timeout expired)",
		describeCall(call, op))
}

// staysIdle reports whether a rank has been idle for AskTimeout since it first replied that it waits for nothing. One such reply is not
// enough to call it late, because other ranks may have held it up until just before. Time that it has spent waiting for other ranks since
// that reply does not count.
func (t *tracer) staysIdle(a *answer) bool {
	if i := slices.IndexFunc(t.idle, func(x idleRank) bool { return x.question == a.question }); i >= 0 {
		return t.now-t.idle[i].at-max(a.Waited-t.idle[i].waited, 0) >= t.cfg.AskTimeout
	}
	t.idle = appendBounded(t.idle, idleRank{a.question, t.now, a.Waited}, maxRemembered)
	return false
}

// confirmDeadlock fails the groups of a cycle if each of its ranks is still in the same wait. If the cycle needs a
// joiner on probation, it has that evicted instead. If it involves a step of experts, the members vote.
func (t *tracer) confirmDeadlock(x *trace) {
	for _, before := range x.cycle {
		unchanged := func(a answer) bool {
			return a.question == before.question && a.replied && !a.reached().At(a.op.Seq) && a.waitsIn() == before.waitsIn()
		}
		if !slices.ContainsFunc(x.answers, unchanged) {
			return
		}
	}
	if x.graph != nil {
		t.findCulprits(x.graph, func(culprits Set) {
			for _, a := range x.cycle {
				if culprits.Has(a.rank) {
					t.judge.suspectJoiner(t.at(a.rank).ID, x.graph.describe(a.rank))
				}
			}
		})
		return
	}
	voting := t.voteOnStep(x.cycle)
	if !voting {
		t.failCycle(x.cycle)
	}
}

// failCycle asks for the groups of a deadlock to fail.
func (t *tracer) failCycle(cycle []answer) {
	why := describeDeadlock(cycle)
	for _, a := range cycle {
		t.groups.requestFailure(a.WaitGroup, why)
	}
}

// due returns the earliest deadline of a question, or 0.
func (t *tracer) due() (at Time) {
	for _, x := range t.traces {
		for i := range x.answers {
			if a := &x.answers[i]; !a.replied && !a.timedOut {
				at = earliest(at, a.deadline)
			}
		}
	}
	return at
}

func (t *tracer) newEpoch() { t.traces, t.incoming = nil, nil }

// analyse passes the answers of a trace to waitfor.Judge, which finds the late ranks or a cycle. A rank counts as late only for an
// operation that has timed out, either here or on another rank that waits in it.
func analyse(root waitfor.Op, answers []answer) (late, cycle []answer) {
	summaries := summarize(answers)
	timedOut := map[waitfor.Op]bool{root: true}
	for i := range answers {
		if answers[i].replied && answers[i].Over {
			timedOut[summaries[i].Waits] = true
		}
	}
	pick := func(indexes []int) (picked []answer) {
		for _, i := range indexes {
			picked = append(picked, answers[i])
		}
		return picked
	}
	lateAt, cycleAt := waitfor.Judge(summaries, func(op waitfor.Op) bool { return timedOut[op] })
	return pick(lateAt), pick(cycleAt)
}

func describeDeadlock(cycle []answer) string { return clip(waitfor.Deadlock(summarize(cycle))) }

func summarize(answers []answer) []waitfor.Answer {
	summaries := make([]waitfor.Answer, len(answers))
	for i := range answers {
		summaries[i] = answers[i].summary()
	}
	return summaries
}

// summary converts an answer for package waitfor. A question that this process asks itself never times out. While it has no reply, the
// process counts as held in a Boundary, so that no rank is blamed.
func (a *answer) summary() waitfor.Answer {
	if !a.replied {
		return waitfor.Answer{Rank: a.rank, About: a.op, Mute: a.timedOut, Held: !a.timedOut}
	}
	return waitfor.Answer{Rank: a.rank, About: a.op, Arrived: a.reached(), Waits: a.waitsIn(), Missing: a.Missing, Held: a.Held,
		Concurrent: a.Concurrent}
}

func (r *waitReply) reached() waitfor.Reached { return waitfor.Reached{Op: r.Arrived, Owes: r.Owes} }

func (r *waitReply) waitsIn() waitfor.Op { return waitfor.Op{Group: r.WaitGroup, Seq: r.WaitSeq} }
