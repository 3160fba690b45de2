package fault

import (
	"slices"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// probationWatch looks for a deadlock that this process causes while it is on probation, without waiting for a
// timeout. At regular times it asks the driver what the caller waits for. If that has not changed, it follows the
// wait-for graph from there. It never accuses another member.
type probationWatch struct {
	*env
	judge  *judge
	tracer *tracer

	nextAt Time             // when to ask the driver again; 0: a survey is running, or the probation is over
	took   Time             // how long the last survey of the other members took
	wait   waitfor.Op       // what the caller waited for at the last survey
	seen   map[int]sameWait // by rank: the waits that the last survey found
}

// sameWait records since when all surveys have found a rank in one wait, with no message arriving.
type sameWait struct {
	op     waitfor.Op
	frames uint64
	since  Time
}

// patience is how long a deadlock must last before a joiner is evicted for it ahead of the timeout. It is also how
// long a mismatch waits for the calls of the remaining members.
func (e *env) patience() Time { return 6 * e.cfg.AskTimeout }

func (w *probationWatch) due() Time { return w.nextAt }

func (w *probationWatch) advance() {
	if w.nextAt != 0 && w.now >= w.nextAt {
		w.nextAt = 0
		w.tracer.survey(waitfor.Op{}, SetOf(w.self.Slot), false, w.onOwnWait)
	}
}

// pausePerSurvey spaces out surveys that take long. Where all is slow, so is every wait, and that must not cause more work.
const pausePerSurvey = 500

// pause schedules the next survey, unless the probation is over.
func (w *probationWatch) pause() {
	if w.tracer.onProbation {
		limit := w.cfg.HeartbeatLimit
		w.nextAt = w.now + max(w.cfg.AskTimeout, limit/8, min(pausePerSurvey*w.took, limit/2))
	}
}

func (w *probationWatch) onOwnWait(answers []answer) {
	own, before := &answers[0], w.wait
	w.wait = own.waitsIn()
	if !own.onProbation() || own.WaitGroup == 0 || w.wait != before {
		w.seen = nil
		w.pause()
		return
	}
	began := w.now
	w.tracer.survey(w.wait, own.Missing, true, func(answers []answer) {
		w.took = w.now - began
		w.onGraph(answers)
	})
}

func (w *probationWatch) onGraph(answers []answer) {
	w.pause()
	// In a program that calls from several threads, one that is still computing may end the cycle.
	if slices.ContainsFunc(answers, func(a answer) bool { return a.Caller.Threads }) {
		w.seen = nil
		return
	}
	g := newWaitGraph(answers)
	settled := w.settled(g)
	if !none(g.running) { // a member that is still on its way may show which of several joiners is right
		settled = settled.And(g.established.Or(SetOf(w.self.Slot)))
	}
	if stuck := g.stuck(settled); !stuck.Has(w.self.Slot) {
		return
	}
	w.tracer.findCulprits(g, func(culprits Set) {
		if culprits.Has(w.self.Slot) {
			w.judge.suspectJoiner(w.self, g.describe(w.self.Slot))
		}
	})
}

// settled records the waits of a survey, and returns the ranks whose wait has lasted long enough.
//
// The sender and the receiver of a message in transit wait for each other, which looks like a cycle. So if a
// message is awaited, each frame that arrives restarts the time, and a silent link gets its HeartbeatLimit.
func (w *probationWatch) settled(g *waitGraph) (ranks Set) {
	messages := slices.ContainsFunc(g.waiters, func(a answer) bool { return waitfor.IsMessage(a.WaitSeq) })
	patience := w.patience()
	if messages {
		patience = max(patience, w.cfg.HeartbeatLimit)
	}
	seen := map[int]sameWait{}
	for _, a := range g.waiters {
		s := w.seen[a.rank]
		received := messages && s.frames != a.Caller.Frames
		if s.op != a.waitsIn() || received || a.Caller.Ending {
			s = sameWait{a.waitsIn(), a.Caller.Frames, w.now}
		}
		seen[a.rank] = s
		if w.lasted(s.since, patience) {
			ranks.Add(a.rank)
		}
	}
	w.seen = seen
	return ranks
}

// newEpoch starts over, because the tracer has dropped its surveys, and the cuts may end the waits.
func (w *probationWatch) newEpoch() {
	w.seen = nil
	w.pause()
}
