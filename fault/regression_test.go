package fault

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// These tests pin races that the simulator reaches only rarely.

// Half of the ranks are stopped while a host is lost. Rank 4 reports that the stopped ranks on its host are alive, so rank 0 must wait for
// their votes instead of giving up without a quorum.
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

// asked makes rank 0 query rank 1 about an operation that has timed out, and delivers answer as the reply.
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

// Rank 1 was delayed by another rank's death, and has not yet issued the operation. It counts as late only if it replies that it is idle
// twice, AskTimeout apart.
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

// Rank 1 waits in a Boundary for an admission that a broken link delays. It is not late, however often it is queried.
func TestARankHeldInABoundaryIsNotLate(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 0, 0)
	for i := range Time(5) {
		asked(m, 10*ms+i*simAsk, Waiting{Arrived: 6, Held: true})
		require.Empty(t, m.judge.late)
	}
}

// The cut of epoch 2 completed operation 7, but all ranks that returned from it are now lost. The next cut must be allowed to be lower,
// or the survivors would wait forever for that result. It is never lower than the operation at which a joiner started.
func TestALaterCutMayBeLower(t *testing.T) {
	for at, want := range map[uint64]uint64{0: 5, 3: 7} { // at is the Boundary of the admission that began epoch 2; 0 means that a loss began it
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

// Rank 0 sent the view that admits rank 2 to rank 2 only, and died. Rank 1 does not know rank 2 as a member, and no other rank can send
// it that view. It therefore asks the joiner, addressed by its nonce, and gets the committed value from it.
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

// A member is stopped during an admission, and does not report its progress. The others must not stay in their Boundary until it
// resumes. They go on, and their next operation finds that it is late.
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

// Rank 0 admitted ranks 1 and 2, welcomed rank 1, and died. Rank 2 asks rank 1, which passes on its own welcome.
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

// Rank 2 was admitted and evicted while it was cut off, and learned of neither. It asks rank 1, which joined later and does not know of
// the eviction. Rank 0 knows, but no longer has a link to rank 2.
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

// An evicted process is not invited to rejoin once another process holds its rank, because it would evict that one.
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

// Ranks 1 and 2 were cut off and have exited, and their last reports list the ranks that they could not hear. By those reports, rank 0 will
// always seem to have the fewest working links. That must not make rank 3 wait longer than usual for the two ranks that have exited.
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

// The caller enters Boundary 4 just as its process learns of a joiner. The Boundary count must be read after the hold has begun. An earlier
// count could name a Boundary that this rank has passed, and the others would wait there until the admission is abandoned.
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

// Rank 1 reports that it cannot hear rank 2. Rank 2 is then replaced, and rank 1 is stopped. The old report does not apply to the
// replacement, which must stay.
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

// The caller has stopped waiting in its Boundary, and issues operations again. A joiner admitted there now would start one operation
// late, so the member refuses. If it had already promised, the joiner gets the state that the caller attached.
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
		hear(joins)
		if promised {
			require.Equal(t, joins.Ballot, m.acceptor.promised)
			require.Equal(t, "step 3", string(m.gate.hold.quiet.Attach))
		} else {
			require.Zero(t, m.acceptor.promised)
		}
	}
}

// A member forwards only changed reports to the leader, and all reports to a new leader.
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

// On an overloaded machine, a message can take longer than the pause between two keep-alives. These piled up in front of the votes, and
// all ranks ended without a quorum.
func TestViewChangesOverSlowLinks(t *testing.T) {
	for _, perMessage := range []Time{simHL / 100, simHL / 50, simHL / 20} {
		l := newLabIn(t, []int{0, 1, 2, 2}, func(w *world) { w.bt, w.steady = simHL/250, true })
		l.w.perMessage = perMessage
		l.kill(3)
		l.run(12 * simHL)
		l.wantView(2, "0 1 2")
	}
}
