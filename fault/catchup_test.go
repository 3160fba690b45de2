package fault

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Rank 0 dies. Ranks 1 and 2 install the view without it and then die too, before rank 3 has heard of that view. Their votes for it have
// been overwritten by votes for the next view, but their records on the board still show what was decided.
func TestCatchUpFromADeadRanksRecord(t *testing.T) {
	var ms []Member
	for s := range 4 {
		ms = append(ms, Member{ID: ID{s, 1}, Nonce: Nonce{byte(s + 1)}, Host: 7})
	}
	second := Value{Epoch: 2, Stay: SetOf(1, 2, 3), Size: 4, Cuts: []Cut{{Group: 1, Seq: 5, Slots: SetOf(0, 1, 2, 3)}}, Why: "rank 0 died"}
	board := fakeBoard{ID{2, 1}: Record{Epoch: 2, Promised: Ballot{ballotBase(2) + 1, 2}, Past: [][]byte{appendValue(nil, second)}}}
	run := func(b Board) (views []uint64, over bool) {
		m, effs := New(Config{Self: ID{3, 1}, View: View{Epoch: 1, Size: 4, Capacity: 4, Members: ms}, Board: b}, 1)
		now := Time(1)
		events := []Event{Died{ID{0, 1}}, Died{ID{1, 1}}, Died{ID{2, 1}}}
		for n := 0; n < 20000 && !over && !slices.Contains(views, 3); n++ {
			for _, e := range effs {
				switch e := e.(type) {
				case Install:
					views = append(views, e.View.Epoch)
				case Close:
					var gs []GroupDone
					for _, g := range e.Groups {
						gs = append(gs, GroupDone{Group: g, Done: []Done{{3, 5}}})
					}
					events = slices.Insert(events, 0, Event(Closed{Ballot: e.Ballot, Groups: gs}))
				case NoQuorum, Evicted:
					over = true
				}
			}
			now += time.Millisecond
			ev := Event(Tick{})
			if len(events) > 0 {
				ev, events = events[0], events[1:]
			}
			effs = m.Step(now, ev)
		}
		return views, over
	}
	views, over := run(board)
	require.False(t, over)
	require.Equal(t, []uint64{2, 3}, views)

	r := board[ID{2, 1}]
	r.Past = nil
	_, over = run(fakeBoard{ID{2, 1}: r})
	require.True(t, over, "without it rank 3 must not go on: it does not know from where")
}

// The members that should welcome a joiner die before they do. The joiner then asks another member.
func TestWelcomersDie(t *testing.T) {
	l := newLab(t, []int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9})
	dead, alive := 0, SetOf(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10)
	l.w.before = func(p *proc, e Effect) bool {
		s, ok := e.(Send)
		_, is := s.Msg.(Welcome)
		if ok && is && dead < 4 {
			dead++
			alive.Del(p.m.self.Slot)
			return true
		}
		return false
	}
	p := l.w.newProc(10)
	p.join(-1)
	l.run(simHL)
	if dead != 4 || p.m == nil || p.dead || p.m.View().Epoch != 2 {
		t.Fatalf("%d died, the newcomer: %+v", dead, p.ended)
	}
	l.run(3 * simHL)
	l.wantView(3, strings.Trim(alive.String(), "[]"))
	l.goOn()
}

// A joiner repeats its request many times while a large Welcome is on its way. The member keeps the state until the joiner has started.
func TestLargeWelcomeIsSentOnceAndThenDropped(t *testing.T) {
	view := testView(0, 1, 2)
	view.Epoch = 2
	joiner := view.Members[2]
	change := Value{Epoch: 2, Stay: SetOf(0), New: view.Members[1:], Size: 3, At: 4}
	m, _ := New(Config{Self: ID{1, 1}, View: view, Change: change, Gained: SetOf(1, 2), Attach: make([]byte, largeAttach+1)}, ms)
	now := ms
	welcomes := func(requests int, epoch uint64) (n int) {
		for range requests {
			now += 50 * ms
			for _, e := range m.Step(now, Received{Nonce: joiner.Nonce, Msg: Join{joiner, epoch}}) {
				s, _ := e.(Send)
				if _, ok := s.Msg.(Welcome); ok {
					n++
				}
			}
		}
		return n
	}
	require.Equal(t, 1, welcomes(19, 1))
	require.Equal(t, 1, welcomes(19, 2), "the joiner asks for the groups of this member")
	require.Equal(t, 2, welcomes(60, 1), "the link may not have existed for the first")

	m.Step(now, Received{From: joiner.ID, Msg: catchUpRequest{header{2}}})
	require.Nil(t, m.log.changes[0].attach)
	require.Zero(t, welcomes(200, 1))
}
