package fault

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Faults that serry sim found before there were tests of their own for them. The seeds are of its generator at that time.

// Half of a world is stopped as a host is lost. Rank 4 says that its host-mates live: so rank 0 waits for their votes, and does
// not end without a quorum (seed 101505, mended in fd91361).
func TestAVouchedRankIsNotOutOfReach(t *testing.T) {
	l := newLab(t, []int{0, 1, 1, 1, 1, 2})
	l.kill(5)
	for _, s := range []int{1, 2, 3} {
		l.w.pause(l.rank(s), 3*simHL)
	}
	l.run(6 * simHL)
	l.wantView(2, "0 1 2 3 4")
	l.goOn()
}

// asked asks rank 1 about an operation whose deadline is over on rank 0, and answers for it.
func asked(m *Machine, now Time, answer Waiting) {
	b, _ := New(Config{Self: ID{1, 1}, View: m.View()}, now)
	for _, e := range m.Step(now, Overdue{1, 7, SetOf(1)}) {
		s, ok := e.(Send)
		if !ok {
			continue
		}
		for _, e := range b.Step(now, Received{From: m.self, Msg: s.Msg}) {
			if a, ok := e.(AskWaiting); ok {
				answer.Token = a.Token
				for _, e := range b.Step(now, answer) {
					if s, ok := e.(Send); ok {
						m.Step(now, Received{From: ID{1, 1}, Msg: s.Msg})
					}
				}
			}
		}
	}
}

// Rank 1 was held up by another's death until a moment ago, and has not arrived: that it waits for nothing makes it late only
// when it says so again after AskTimeout (seed 102836, mended in 80b62a8).
func TestLateOnlyAfterTwoIdleReplies(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 0, 0)
	asked(m, 10*ms, Waiting{Arrived: 6})
	require.Empty(t, m.judge.late)
	asked(m, 11*ms, Waiting{Arrived: 6})
	require.Empty(t, m.judge.late, "that is the same moment")
	asked(m, 11*ms+simAsk, Waiting{Arrived: 6})
	require.Len(t, m.judge.late, 1)
	require.Equal(t, ID{1, 1}, m.judge.late[0].ID)
}

// Rank 1 stands in a Boundary for a growth that a broken link holds up: it is not late, however often it is asked (mended in
// 636aa81).
func TestARankHeldInABoundaryIsNotLate(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 0, 0)
	for i := range Time(5) {
		asked(m, 10*ms+i*simAsk, Waiting{Arrived: 6, Held: true})
		require.Empty(t, m.judge.late)
	}
}

// Operation 7 succeeded by the cut of epoch 2, and only ranks that are lost now have returned from it: the next cut may fall
// below it, or the living wait for its result for ever. It does not fall below the place where a newcomer began (mended in
// 636aa81).
func TestALaterCutMayBeLower(t *testing.T) {
	for at, want := range map[uint64]uint64{0: 5, 3: 7} { // the Boundary of epoch 2: 0 is a loss
		m := testMachine(ID{0, 1}, 0, 1, 2, 3)
		v := Value{Epoch: 2, Stay: SetOf(0, 1, 2), Size: 4, At: at, Cuts: []Cut{{Group: 1, Seq: 7, Slots: SetOf(0, 1, 2, 3)}}}
		m.Step(2*ms, Received{From: ID{1, 1}, Msg: commit{v}})
		require.Equal(t, uint64(2), m.View().Epoch)
		b := Ballot{ballotBase(2) + 1, 1}
		m.Step(3*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{2}, Ballot: b, Suspects: []suspicion{{ID: ID{2, 1}, Kind: CauseDied}}}})
		var said []Done
		for _, e := range m.Step(3*ms, Closed{b, []GroupDone{{Group: 1, Done: []Done{{0, 5}}}}}) {
			if s, ok := e.(Send); ok {
				if p, ok := s.Msg.(promise); ok {
					said = p.Groups[0].Done
				}
			}
		}
		require.Equal(t, []Done{{0, want}}, said, "Boundary %d", at)
	}
}

// Rank 0 died as it had told the newcomer, rank 2, of the view that it came in with, and nobody else. Rank 1 does not know rank 2
// yet, and nobody else is left to tell it of that view: it asks the newcomer, by its nonce (mended in 636aa81), and that knows
// what made the view (seed 382, mended in be5c797).
func TestCatchUpFromAJoiner(t *testing.T) {
	old := testView(0, 1)
	come := Member{ID: ID{2, 1}, Nonce: Nonce{3}, Host: 2}
	change := Value{Epoch: 2, Stay: SetOf(0, 1), New: []Member{come}, Size: 3, At: 1}
	view := View{Epoch: 2, Size: 3, Capacity: old.Capacity, Members: append(slices.Clone(old.Members), come)}
	member, _ := New(Config{Self: ID{1, 1}, View: old}, ms)
	newcomer, effs := New(Config{Self: come.ID, View: view, Change: change, Gained: SetOf(2)}, ms)
	for now := 2 * ms; len(effs) > 0 && now < 20*ms; now += ms {
		var back []Effect
		for _, e := range effs {
			if s, ok := e.(Send); ok && s.To == (ID{1, 1}) {
				back = append(back, member.Step(now, Received{Nonce: come.Nonce, Msg: s.Msg})...)
			}
		}
		effs = nil
		for _, e := range back {
			if s, ok := e.(Send); ok && (s.Nonce == come.Nonce || s.To == come.ID) {
				effs = append(effs, newcomer.Step(now, Received{From: ID{1, 1}, Nonce: Nonce{2}, Msg: s.Msg})...)
			}
		}
	}
	require.Equal(t, view.Members, member.View().Members)
}

// A member is stopped as a newcomer asks to be let in, and does not say how far it is: the others do not stand in their Boundary for
// as long as that takes (seed 31000653 with 12 faults). They go on, and find out in the next operation that it is late.
func TestAdmissionDoesNotWaitForAStoppedRank(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 0, 0)
	held := false
	for now := 10 * ms; now < 4*simHL; now += 10 * ms {
		effs := m.Step(now, Received{Nonce: Nonce{9}, Msg: Join{Member{ID: ID{Slot: 3}, Nonce: Nonce{9}}, 1}})
		for _, e := range append(effs, m.Step(now, Tick{})...) {
			switch e.(type) {
			case Hold:
				held = true
			case Release:
				require.True(t, held)
				return
			}
		}
	}
	t.Fatalf("held: %v, and never released", held)
}

// Rank 0 let ranks 1 and 2 in, told rank 1 and died. Rank 2 asks rank 1, which tells it what it was told itself (seed 34009116 with 12
// faults).
func TestAJoinerWelcomesAnotherOfItsAdmission(t *testing.T) {
	view := testView(0, 1, 2)
	view.Epoch = 2
	change := Value{Epoch: 2, Stay: SetOf(0), New: view.Members[1:], Size: 3, At: 4}
	m, _ := New(Config{Self: ID{1, 1}, View: view, Change: change, Gained: SetOf(1, 2), Attach: []byte("step 7")}, ms)
	var got []Welcome
	for _, e := range m.Step(2*ms, Received{Nonce: view.Members[2].Nonce, Msg: Join{view.Members[2], 1}}) {
		if s, ok := e.(Send); ok && s.Nonce == view.Members[2].Nonce {
			if w, ok := s.Msg.(Welcome); ok {
				got = append(got, w)
			}
		}
	}
	require.Len(t, got, 1)
	require.Equal(t, ID{2, 1}, got[0].Self)
	require.Equal(t, "step 7", string(got[0].Attach))
	require.Equal(t, uint64(4), got[0].At)
}

// Rank 2 was let in and dropped again while it was cut off, and heard of neither. It asks rank 1, which came in later and does not
// know that: rank 0 does, and has no link to it any more (seed 82003688 with 10 faults).
func TestAnEvictedNonceIsNotAdmitted(t *testing.T) {
	again := Member{ID: ID{Slot: 2}, Nonce: Nonce{3}, Host: 2}
	old := testMachine(ID{0, 1}, 0, 1, 2)
	view := testView(0, 1)
	view.Epoch = 2
	come, _ := New(Config{Self: ID{1, 1}, View: view, HeartbeatLimit: simHL, BallotTimeout: simBT, AskTimeout: simAsk}, ms)
	old.Step(ms, Received{From: ID{1, 1}, Msg: commit{Value{Epoch: 2, Stay: SetOf(0, 1), Size: 3}}})
	require.Equal(t, uint64(2), old.View().Epoch)

	var no []Effect
	for _, e := range old.Step(2*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{2}, Ballot: Ballot{ballotBase(2) + 1, 1}, Token: 1, At: 1, Joiners: []Member{again}}}) {
		if s, ok := e.(Send); ok && s.To == (ID{1, 1}) {
			if x, ok := s.Msg.(holdRefused); ok {
				require.Equal(t, []Nonce{again.Nonce}, x.Gone)
				come.admitter.admission = &admission{token: 1, joiners: []Member{again}}
				no = come.Step(2*ms, Received{From: ID{0, 1}, Msg: x})
			}
		}
	}
	no = append(no, come.Step(3*ms, Received{Nonce: again.Nonce, Msg: Join{again, 2}})...)
	refused := 0
	for _, e := range no {
		if s, ok := e.(Send); ok && s.Nonce == again.Nonce {
			require.Contains(t, s.Msg.(Refused).Reason, WasMember)
			refused++
		}
	}
	require.Equal(t, 2, refused, "at once, and when it asks again")
}

// Who was dropped is not told to come back where another process has its place by now: it would take that away.
func TestAReplacedProcessIsNotAdmitted(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1)
	old := Member{ID: ID{Slot: 1}, Nonce: Nonce{9}}
	m.admitter.evicted = []Nonce{old.Nonce}
	effs := m.Step(2*ms, Received{Nonce: old.Nonce, Msg: Join{old, 1}})
	i := slices.IndexFunc(effs, func(e Effect) bool { s, ok := e.(Send); return ok && s.Nonce == old.Nonce })
	require.GreaterOrEqual(t, i, 0)
	why := effs[i].(Send).Msg.(Refused).Reason
	require.Contains(t, why, "another process is rank 1 now")
	require.False(t, strings.HasPrefix(why, WasMember))
}

// Ranks 1 and 2 were cut off and have ended; the last that they said is whom they do not hear. So rank 0 seems to have the fewest
// links for ever, and rank 3 waits for the word of those who would be left: no longer than for others, once links were judged
// (seed 567109).
func TestABrokenLinkIsNoReasonToWait(t *testing.T) {
	m := testMachine(ID{3, 1}, 0, 1, 1, 0)
	m.judge.brokenSince = ms
	m.proposer.askedAt = map[int]Time{1: ms, 2: ms}
	m.now = simHL
	require.False(t, m.proposer.suspectSlow(SetOf(1, 2)))
	m.now = ms + simHL
	require.True(t, m.proposer.suspectSlow(SetOf(1, 2)))
	require.Len(t, m.judge.slow, 2)
}

// The caller enters Boundary 4 while its process learns that somebody wants to come in: only what is counted after the caller can
// pass no more says where all can stop. Before, the others stood in 4 until the growth was given up (TestChurn in cmd/serry/internal/proof).
func TestBoundariesAreCountedAfterTheHold(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1)
	m.Step(2*ms, Entered{3})
	counts := func(es []Effect) (told []uint64) {
		for _, e := range es {
			if s, ok := e.(Send); ok {
				if x, ok := s.Msg.(boundaryCount); ok {
					told = append(told, x.Count)
				}
			}
		}
		return told
	}
	require.Empty(t, counts(m.Step(3*ms, Received{From: ID{1, 1}, Msg: holdRequest{header{1}, 1, Set{}}})))
	require.Equal(t, []uint64{4}, counts(m.Step(3*ms, Entered{4})))
	require.Equal(t, []uint64{4}, counts(m.Step(4*ms, Received{From: ID{1, 1}, Msg: holdRequest{header{1}, 1, Set{}}})), "asked again")
}

// Rank 1 has not heard rank 2 and says so. That one is lost, another comes in its place, and rank 1 is stopped: what it said was not
// about the new one, which has all its links and stays (seed 818260).
func TestReportsOnAPredecessorAreForgotten(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	m.Step(ms, Received{From: ID{1, 1}, Msg: reportBatch{header{1}, []report{{From: ID{1, 1}, N: 1, Silent: SetOf(2)}}}})
	require.Equal(t, SetOf(2), m.detector.reports.byRank[0].Silent)
	v := Value{Epoch: 2, Stay: SetOf(0, 1), Size: 3, New: []Member{{ID: ID{2, 2}, Nonce: Nonce{9}, Host: 2}}, At: 1}
	m.Step(2*ms, Received{From: ID{1, 1}, Msg: commit{v}})
	require.Equal(t, uint64(2), m.View().Epoch)
	require.Empty(t, m.detector.reports.byRank[0].Silent.Slots())
	require.Empty(t, m.detector.reports.reported.Slots())
}

// The caller gave up waiting in its Boundary, and issues operations again: a newcomer that is let in there now would begin one
// operation late. If this member has promised before, the newcomer gets what the caller attached.
func TestARankThatLeftTheBoundaryRefusesAdmission(t *testing.T) {
	for _, promised := range []bool{false, true} {
		m := testMachine(ID{0, 1}, 0, 0)
		from := ID{1, 1}
		hear := func(x Msg) []Effect { return m.Step(m.lastStep+ms, Received{From: from, Msg: x}) }
		hear(holdRequest{header{1}, 7, SetOf(2)})
		hear(holdAt{header{1}, 7, 3})
		m.Step(m.lastStep+ms, Quiet{Count: 3, Attach: []byte("step 3")})
		joins := prepare{header: header{1}, Ballot: Ballot{ballotBase(1) + 1, 1}, Token: 7, At: 3, Joiners: []Member{{ID: ID{2, 1}, Nonce: Nonce{9}}}}
		if promised {
			hear(joins)
		}
		m.Step(m.lastStep+ms, Quiet{})
		if hear(joins); promised {
			require.Equal(t, joins.Ballot, m.acceptor.promised)
			require.Equal(t, "step 3", string(m.gate.hold.quiet.Attach))
		} else {
			require.Zero(t, m.acceptor.promised)
		}
	}
}

// A member passes on to the coordinator only the reports that have changed, and all of them to the next one (seed 3 with 256 ranks).
func TestReportsArePassedOnOnce(t *testing.T) {
	m := testMachine(ID{2, 1}, 0, 1, 2, 3, 4, 5)
	passed := func(e Event) map[int]Set {
		to := map[int]Set{}
		for _, effect := range m.Step(ms, e) {
			s, _ := effect.(Send)
			if x, ok := s.Msg.(reportBatch); ok {
				for _, r := range x.Reports {
					to[s.To.Slot] = to[s.To.Slot].Or(SetOf(r.From.Slot))
				}
			}
		}
		return to
	}
	from := func(slot int, n uint32) Event {
		return Received{From: ID{slot, 1}, Msg: reportBatch{header{1}, []report{{From: ID{slot, 1}, N: n, Silent: SetOf(5)}}}}
	}
	require.Equal(t, map[int]Set{0: SetOf(2, 3)}, passed(from(3, 1)))
	require.Equal(t, map[int]Set{0: SetOf(4)}, passed(from(4, 1)))
	require.Equal(t, map[int]Set{0: SetOf(3)}, passed(from(3, 2)))
	require.Empty(t, passed(from(3, 2)))
	require.Equal(t, map[int]Set{1: SetOf(2, 3, 4)}, passed(Died{ID{0, 1}}))
}
