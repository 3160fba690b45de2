package fault

import (
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/long"
)

// These tests check when a live rank may be evicted, and when it may not.

// Rank 3 was stopped, so it has not noticed that rank 1 is stopped too. Its report must not count as proof that rank 1 is alive and
// has only lost its link to rank 0.
func TestAStoppedRankDoesNotVouchForASilentOne(t *testing.T) {
	l := newLab(t, []int{0, 1, 1, 2, 2})
	l.w.pause(l.rank(1), 4*simHL-10*ms)
	l.run(5 * ms)
	l.w.pause(l.rank(3), 2*simHL)
	l.run(2*simHL + 10*ms)
	l.kill(4) // this makes the proposer ask rank 3 which ranks it hears
	l.run(3 * simHL)
	l.wantView(2, "0 1 2 3")
	l.goOn()
}

// A probe through a third rank detects a link that is broken in one direction.
func TestProbeThroughAnother(t *testing.T) {
	l := newLab(t, []int{0, 1, 2})
	l.w.cut(func(p, q *proc) bool { return p.id.Slot == 1 && q.id.Slot == 0 }, 10*time.Second)
	l.run(3 * simHL)
	l.wantView(l.rank(0).m.View().Epoch, "0 2")
	l.wantEnd(l.rank(1), "cannot reach each other")
	if !strings.HasPrefix(l.rank(1).ended, "evicted") {
		t.Error(l.rank(1).ended)
	}
}

// The link to rank 2 is briefly down when an operation's deadline expires. Rank 2 may have issued the operation without being able to
// say so, and must not be evicted as late.
func TestALinkThatIsDownIsNotLate(t *testing.T) {
	l := newLab(t, []int{0, 0, 1})
	l.w.cut(func(p, q *proc) bool { return p.host != q.host }, simHL*2/3)
	l.rank(0).step(Overdue{1, l.rank(0).done[1] + 1, SetOf(2)})
	l.run(3 * simHL)
	l.wantView(1, "0 1 2")
	l.goOn()
}

// Rank 0 yields to a ballot of rank 1, which then dies. Rank 0 starts a new ballot, and rank 4 gets a full heartbeat limit to answer it.
func TestAnOvertakenBallotExpectsNoPromise(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2, 3, 4, 5)
	now := 2 * ms
	step := func(e Event) {
		for _, f := range m.Step(now, e) {
			if c, ok := f.(Close); ok {
				m.Step(now, Closed{c.Ballot, []GroupDone{{1, []Done{{0, 5}}, 5, 0}}})
			}
		}
	}
	step(Silent{ID{3, 1}})
	b := Ballot{m.acceptor.promised.Num, 1}
	step(Received{From: ID{1, 1}, Msg: prepare{header: header{1}, Ballot: b, Suspects: m.proposer.attempt.prepare.Suspects}})
	for range 15 {
		now += 10 * ms
		step(Received{From: ID{1, 1}, Msg: keepAlive{header{1}, b}})
	}
	step(Silent{ID{1, 1}})
	for _, s := range []int{2, 5} { // together with rank 0, these ranks are half of the world, including the lowest rank
		step(Received{From: ID{s, 1}, Msg: promise{header: header{1}, Ballot: m.proposer.attempt.ballot(),
			Groups: []groupProgress{{GroupDone{1, []Done{{s, 5}}, 5, 0}, SetOf(0, 1, 2, 3, 4, 5), Set{}, 1}}}})
	}
	tick := func(eighths int) { // in short steps, because the Machine takes a long one for a pause of its own process
		for range eighths {
			now += simHL / 8
			step(Tick{})
		}
	}
	tick(7)
	if len(m.judge.slow) > 0 {
		t.Errorf("%+v", m.judge.slow)
	}
	tick(5)
	if len(m.judge.slow) != 1 || m.judge.slow[0].ID.Slot != 4 {
		t.Errorf("%+v", m.judge.slow)
	}
}

// Several ranks stop, several die, and links go down briefly. Every rank that kept running must stay a member.
func TestOverloadEvictsNoHealthyRank(t *testing.T) {
	runs := 60
	if long.Enabled {
		runs = 300
	}
	if *simRuns > 0 {
		runs = *simRuns
	}
	for seed := range uint64(runs) {
		seed += *simFirst
		if *simSeed != 0 {
			seed = *simSeed
		}
		w := emptyWorld(seed, 4)
		w.trace = *simSeed != 0
		var at []int
		for range 4 + w.rng.IntN(5) {
			at = append(at, w.rng.IntN(4))
		}
		w.found(at, []Set{SetOf(0, 2), SetOf(1, 2, 3)}, Set{})
		pick := func() *proc { return w.procs[w.rng.IntN(len(w.procs))] }
		for range 2 + w.rng.IntN(5) {
			w.at(w.rnd(30*ms, 30*ms+3*simHL), func() {
				switch w.rng.IntN(4) {
				case 0:
					pick().crash()
				case 1, 2:
					w.pause(pick(), w.rnd(ms, 5*simHL))
				case 3:
					h := w.rng.IntN(4)
					w.cut(func(p, q *proc) bool { return (p.host == h) != (q.host == h) }, w.rnd(ms, simHL/2))
				}
			})
		}
		w.run(12 * simHL)
		w.rest()
		for _, f := range w.fails {
			t.Errorf("seed %d: %s", seed, f)
		}
		if *simSeed != 0 {
			t.Log(w.log.String())
			return
		}
	}
}

// On a busy link, an answer is queued behind data. That does not count as silence, but the extra time is limited.
func TestAnAnswerBehindData(t *testing.T) {
	lateAfter := func(data Time) (now Time) {
		m := testMachine(ID{0, 1}, 0, 1, 2)
		for m.Step(now, Overdue{1, 1, SetOf(2)}); m.Asking(); m.Step(now, Tick{}) {
			now += ms
			if now < data {
				m.Step(now, Carrying{ID{2, 1}})
			}
		}
		return now
	}
	limit := lateAfter(0)
	if got := lateAfter(5 * limit); got < 5*limit || got > 7*limit {
		t.Errorf("with data for %v it is given up after %v", 5*limit, got)
	}
	if got := lateAfter(100 * limit); got > (maxExtensions+1)*limit {
		t.Errorf("with endless data it is given up after %v", got)
	}
}

// answering makes rank 0 look for the cause of a timeout in the world's operation 1. Each of its queries is answered with reply.
func answering(m *Machine, now Time, reply func(slot int, q waitQuery) waitReply) {
	effects := m.Step(now, Overdue{1, 1, SetOf(2)})
	for i := 0; i < len(effects); i++ {
		switch e := effects[i].(type) {
		case AskWaiting: // rank 0 asks itself
			s := reply(0, waitQuery{Group: e.Group})
			effects = append(effects, m.Step(now, Waiting{Token: e.Token, Group: s.WaitGroup, Seq: s.WaitSeq, Missing: s.Missing, Concurrent: s.Concurrent})...)
		case Send:
			if q, ok := e.Msg.(waitQuery); ok {
				s := reply(e.To.Slot, q)
				s.header, s.Token, s.Group, s.Seq = q.header, q.Token, q.Group, q.Seq
				effects = append(effects, m.Step(now, Received{From: e.To, Msg: s})...)
			}
		}
	}
}

// A rank that is asked twice between two operations, and has waited for others in between, is not late.
func TestTimeSpentWaitingIsNotLateness(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	ask := m.cfg.AskTimeout
	ticked := ms
	idle := func(now, waited Time) {
		for ; ticked < now; ticked += ms {
			m.Step(ticked, Tick{})
		}
		answering(m, now, func(int, waitQuery) waitReply { return waitReply{Waited: waited} })
	}
	idle(ms, time.Hour)
	idle(ms+2*ask, time.Hour+3*ask/2)
	if len(m.judge.late) > 0 {
		t.Fatalf("after half of its time: %+v", m.judge.late)
	}
	idle(ms+5*ask/2, time.Hour+3*ask/2)
	if len(m.judge.late) != 1 || m.judge.late[0].ID.Slot != 2 {
		t.Fatalf("after all of its time: %+v", m.judge.late)
	}
}

// A prepare that is queued behind data gets more time, but not for ever.
func TestAPromiseBehindData(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	limit := m.cfg.HeartbeatLimit
	m.proposer.askedAt[2] = ms
	for _, c := range []struct {
		carried, now Time
		slow         bool
	}{{0, 2 * limit, true}, {3 * limit, 3*limit + ms, false}, {3 * limit, 4 * limit, true}, {99 * limit, 99 * limit, true}} {
		m.now = c.carried
		m.Step(m.lastStep, Carrying{ID{2, 1}})
		m.now = c.now
		if m.proposer.isOverdue(2) != c.slow {
			t.Errorf("%+v", c)
		}
	}
}
