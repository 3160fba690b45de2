package fault

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// forWaitingLabs runs a scenario with different message delays, in worlds whose ranks wait for a quorum.
func forWaitingLabs(t *testing.T, hosts []int, witness bool, scene func(l *lab)) {
	for seed := range 20 {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			l := newLabIn(t, hosts, func(w *world) {
				w.quorumTimeout = 30 * simHL
				if witness {
					w.witness = &simWitness{held: FirstVote(), cut: map[int]bool{}}
				}
			})
			for range seed {
				l.w.rng.Uint64()
			}
			scene(l)
		})
	}
}

func (l *lab) wantAll(n int) {
	l.Helper()
	for s := range n {
		require.False(l, l.rank(s).dead, "rank %d: %s", s, l.rank(s).ended)
		require.Len(l, l.rank(s).m.View().Members, n)
		require.Empty(l, l.rank(s).m.AwaitedVoters().Slots())
	}
	l.goOn()
}

func TestHostsReturnOneByOne(t *testing.T) {
	long.Slow(t)
	forWaitingLabs(t, []int{0, 0, 1, 1, 2, 2}, false, func(l *lab) {
		l.w.cut(func(p, q *proc) bool { return p.host != q.host && (p.host == 2 || q.host == 2) }, 5*simHL/2)
		l.w.cut(func(p, q *proc) bool { return p.host != q.host }, 3*simHL/2)
		l.run(3*simHL/2 - ms)
		require.Equal(l, SetOf(2, 3, 4, 5), l.rank(0).m.AwaitedVoters())
		l.run(2 * simHL)
		l.wantAll(6)
	})
}

func TestTheWitnessReturnsBeforeTheOtherHalf(t *testing.T) {
	forWaitingLabs(t, []int{0, 0, 1, 1}, true, func(l *lab) {
		l.w.witness.down = true
		l.w.cut(func(p, q *proc) bool { return p.host != q.host }, 3*simHL)
		l.run(2 * simHL)
		require.Equal(l, SetOf(2, 3), l.rank(0).m.AwaitedVoters())
		l.w.witness.down = false
		l.run(2 * simHL)
		l.wantAll(4)
	})
}

// The second outage begins in the grace period of the first, and the witness returns just as that period would end.
func TestASecondOutageOfTheWitnessAndTheOtherHalf(t *testing.T) {
	long.Slow(t)
	forWaitingLabs(t, []int{0, 0, 1, 1}, true, func(l *lab) {
		l.w.opTimeout = l.w.quorumTimeout // otherwise a half that happens to be one operation ahead rightly gives up during the outage
		outage := func(d Time) {
			l.w.witness.down = true
			l.w.cut(func(p, q *proc) bool { return p.host != q.host }, d+simHL)
			l.run(d)
			l.w.witness.down = false
		}
		outage(2 * simHL)
		l.run(3 * simHL / 2)
		outage(l.rank(0).m.detector.graceUntil - l.rank(0).m.now - simHL/4)
		l.run(2 * simHL)
		l.wantAll(4)
	})
}

func TestAWaitingMinorityLearnsOfItsEviction(t *testing.T) {
	forWaitingLabs(t, []int{0, 1, 2}, false, func(l *lab) {
		l.w.cut(func(p, q *proc) bool { return p.host == 2 || q.host == 2 }, 5*simHL/2)
		l.run(3 * simHL)
		l.wantEnd(l.rank(2), "evicted: rank 2 sent no heartbeat")
		l.wantView(2, "0 1")
	})
}

// lone is rank 0 of a world with one rank on each host, whose messages go nowhere.
type lone struct {
	*Machine
	now  Time
	sent []Send
	why  string // the text of its NoQuorum effect
}

func newLone(hosts int) *lone { return newLoneIn(1, hosts) }

// newLoneIn starts the rank in the given epoch. In any epoch but the first, it starts as a joiner.
func newLoneIn(epoch uint64, hosts int) *lone {
	v := View{Epoch: epoch, Size: hosts, Capacity: hosts}
	for s := range hosts {
		v.Members = append(v.Members, Member{ID: ID{s, 1}, Host: uint64(s + 1)})
	}
	m, _ := New(Config{Self: ID{0, 1}, View: v, QuorumTimeout: 30 * time.Second}, 0)
	return &lone{Machine: m}
}

func (l *lone) step(events ...Event) {
	for i := 0; i < len(events); i++ {
		for _, e := range l.Step(l.now, events[i]) {
			switch e := e.(type) {
			case Close:
				l.step(Closed{Ballot: e.Ballot})
			case Send:
				l.sent = append(l.sent, e)
			case NoQuorum:
				l.why = e.Why
			}
		}
	}
}

// run advances the clock, and sends the Ticks that the machine asks for.
func (l *lone) run(d Time) {
	end := l.now + d
	for !l.over && l.timer != 0 && l.timer <= end {
		l.now = l.timer
		l.step(Tick{})
	}
	l.now = end
}

func (l *lone) accuses() (ids []ID) {
	for _, s := range l.sent {
		ids = append(ids, Accused(s.Msg)...)
	}
	return ids
}

// An outage has delayed the Welcome of a joiner. It starts when two of three hosts are back, and must give the third time to return.
func TestAJoinerThatStartsAfterAnOutageWaits(t *testing.T) {
	l := newLoneIn(2, 3)
	l.step(Silent{ID{2, 1}})
	l.run(2 * time.Second)
	require.Empty(t, l.accuses())
	l.run(2 * time.Second)
	require.Contains(t, l.accuses(), ID{2, 1})
}

// The machine's clock runs only while it has a deadline. A joiner that has had nothing to do must still grow older.
func TestAnIdleJoinerEvictsALostHostAtOnce(t *testing.T) {
	l := newLoneIn(2, 3)
	l.run(500 * ms)
	l.step(Waiting{Token: l.tracer.incoming[0].token}) // its probation is over
	l.run(time.Hour)
	require.Zero(t, l.timer, "an idle member needs no timer")
	l.step(Silent{ID{2, 1}})
	require.Contains(t, l.accuses(), ID{2, 1})
}

func TestTheWaitForAQuorumEnds(t *testing.T) {
	silent := []Event{Silent{ID{1, 1}}, Silent{ID{2, 1}}}
	t.Run("after QuorumTimeout", func(t *testing.T) {
		l := newLone(3)
		l.step(silent...)
		l.run(30*time.Second - ms)
		require.Empty(t, l.why)
		require.Less(t, len(l.sent), 10, "messages pile up on the silent links")
		l.run(2 * ms)
		require.Contains(t, l.why, "2 of the 3 ranks of epoch 1 cannot be reached (1, 2)")
		require.Contains(t, l.why, "waited 30s for a quorum (SERRY_QUORUM_TIMEOUT)")
	})
	t.Run("with the timeout of an operation", func(t *testing.T) {
		l := newLone(3)
		l.step(silent...)
		l.run(5 * time.Second)
		l.step(Overdue{Group: 1, Seq: 2, Missing: SetOf(1, 2)})
		require.Contains(t, l.why, "until the timeout of its operation")
	})
	for name, last := range map[string]Event{
		"when the others are dead":      Died{ID{2, 1}},
		"when the others have given up": Received{From: ID{2, 1}, Msg: gaveUp{header{1}, "why"}},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLone(3)
			l.step(silent...)
			l.step(Died{ID{1, 1}})
			l.run(5 * time.Second)
			require.Empty(t, l.why, "rank 2 may still return")
			l.step(last)
			require.Contains(t, l.why, "too many ranks have ended")
		})
	}
}

func TestAStatelessJobDoesNotWaitForReplacedRanks(t *testing.T) {
	join := func(rank int) Event {
		p := Member{ID: ID{Slot: rank}, Nonce: Nonce{byte(rank)}}
		return Received{Nonce: p.Nonce, Msg: Join{Member: p}}
	}
	for _, stateless := range []bool{false, true} {
		l := newLone(3)
		l.cfg.Stateless = stateless
		l.step(Silent{ID{1, 1}}, Silent{ID{2, 1}}, join(1))
		l.run(time.Second)
		require.Empty(t, l.why, "rank 2 may still return")
		l.step(join(2))
		require.Equal(t, stateless, l.why != "")
	}
}

func TestAShortOutageHasAGracePeriod(t *testing.T) {
	l := newLone(3)
	l.step(Faint{SetOf(1, 2)}, Silent{ID{2, 1}})
	l.run(2 * time.Second)
	require.Empty(t, l.accuses())
	l.run(time.Second + ms)
	require.Contains(t, l.accuses(), ID{2, 1})

	l = newLone(3)
	l.step(Faint{SetOf(2)}, Silent{ID{2, 1}})
	require.Contains(t, l.accuses(), ID{2, 1}, "the loss of one host is no outage")
}

func TestAStalledLinkIsTheReason(t *testing.T) {
	l := newLone(3)
	l.step(Stalled{ID{2, 1}})
	require.Contains(t, l.sent[0].Msg.(prepare).Suspects[0].Why, "between rank 2 and rank 0 passes heartbeats but no data")
}

// During an outage the ranks report each other as silent. Much later a host is lost, and one survivor notices that
// after the other. The old report of the lost rank must not make this look like a broken link.
func TestAnOutageLeavesNoEvidenceAgainstHealthyRanks(t *testing.T) {
	long.Slow(t)
	for n := range 18 {
		last, lost := n%3, n/3%3
		delayed := (lost + 1 + n/9) % 3
		forWaitingLabs(t, []int{0, 1, 2}, false, func(l *lab) {
			l.w.cut(func(p, q *proc) bool { return p.host == last || q.host == last }, 2*simHL)
			l.w.cut(func(p, q *proc) bool { return true }, 3*simHL/2)
			l.run(6*simHL + 2000*ms)
			l.wantAll(3)
			l.kill(lost)
			l.run(simHL - 10*ms)
			l.w.pause(l.rank(delayed), simHL/2)
			l.run(4 * simHL)
			for rank := range 3 {
				if p := l.rank(rank); rank != lost {
					require.False(l, p.dead, "rank %d: %s", rank, p.ended)
					require.Len(l, p.m.View().Members, 2)
				}
			}
			l.goOn()
		})
	}
}

func TestAWithdrawalAppliesToOlderReportsThatArriveLater(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2, 3)
	m.Step(ms, Received{From: ID{1, 1}, Msg: withdrawal{5, SetOf(3)}})
	passOn := func(n uint32) Set {
		reports := []report{{From: ID{1, 1}, N: n, Silent: SetOf(0, 3)}}
		m.Step(ms, Received{From: ID{2, 1}, Msg: reportBatch{header{1}, reports}})
		return m.detector.reports.byRank[0].Silent
	}
	require.Equal(t, SetOf(3), passOn(4))
	require.Equal(t, SetOf(0, 3), passOn(6))
}
