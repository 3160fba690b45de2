package fault

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/base/waitfor"
)

const time100 = 100 * ms

// testView returns a view in which rank i is on hosts[i].
func testView(hosts ...uint64) View {
	v := View{Epoch: 1, Size: len(hosts), Capacity: len(hosts) + 2}
	for i, h := range hosts {
		v.Members = append(v.Members, Member{ID: ID{i, 1}, Nonce: Nonce{byte(i + 1)}, Host: h})
	}
	return v
}

func testMachine(self ID, hosts ...uint64) *Machine {
	m, _ := New(Config{Self: self, View: testView(hosts...), HeartbeatLimit: simHL, BallotTimeout: simBT, AskTimeout: simAsk}, ms)
	return m
}

func TestQuorum(t *testing.T) {
	v := testView(0, 0, 0, 0)
	for _, c := range []struct {
		votes Set
		want  bool
	}{
		{SetOf(), false}, {SetOf(0), false}, {SetOf(1, 2), false}, {SetOf(2, 3), false}, {SetOf(0, 3), true},
		{SetOf(1, 2, 3), true}, {SetOf(0, 1, 2, 3), true}, {SetOf(0, 9), false}, {SetOf(1, 8, 9), false},
	} {
		if got := quorum(v, c.votes); got != c.want {
			t.Errorf("%v: %v", c.votes.Slots(), got)
		}
	}
	if quorum(View{}, SetOf(0)) {
		t.Error("a view without members has no quorum")
	}
}

func TestQuorumsMeet(t *testing.T) {
	for n := 1; n <= 7; n++ {
		v := testView(make([]uint64, n)...)
		set := func(x int) (s Set) {
			for i := range n {
				if x>>i&1 != 0 {
					s.Add(i)
				}
			}
			return s
		}
		for a := range 1 << n {
			for b := range 1 << n {
				if a&b == 0 && quorum(v, set(a)) && quorum(v, set(b)) {
					t.Fatalf("of %d: %b and %b", n, a, b)
				}
			}
		}
	}
}

func TestDisconnected(t *testing.T) {
	for name, c := range map[string]struct {
		members Set
		silent  map[int]Set
		want    []int
	}{
		"nobody says anything":      {SetOf(0, 1, 2), nil, nil},
		"one end alone":             {SetOf(0, 1, 2), map[int]Set{0: SetOf(1)}, nil},
		"a tie: the higher goes":    {SetOf(0, 1, 2), map[int]Set{0: SetOf(1), 1: SetOf(0)}, []int{1}},
		"the one with fewer links":  {SetOf(0, 1, 2, 3), map[int]Set{0: SetOf(1, 2), 1: SetOf(0), 2: SetOf(0)}, []int{0}},
		"one end's word for counts": {SetOf(0, 1, 2), map[int]Set{0: SetOf(1), 1: SetOf(0), 2: SetOf(0)}, []int{0}},
		"two pairs":                 {SetOf(0, 1, 2, 3), map[int]Set{0: SetOf(1), 1: SetOf(0), 2: SetOf(3), 3: SetOf(2)}, []int{3, 1}},
		"a ring of four without the diagonals": {SetOf(0, 1, 2, 3),
			map[int]Set{0: SetOf(2), 2: SetOf(0), 1: SetOf(3), 3: SetOf(1)}, []int{3, 2}},
		"a star: only the middle is linked": {SetOf(0, 1, 2, 3),
			map[int]Set{1: SetOf(2, 3), 2: SetOf(1, 3), 3: SetOf(1, 2)}, []int{3, 2}},
		"one that is out already": {SetOf(0, 2), map[int]Set{0: SetOf(1), 1: SetOf(0)}, nil},
	} {
		if got := disconnected(c.members, c.silent); !slices.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
	rng := rand.New(rand.NewPCG(1, 1))
	for range 300 { // the ranks that stay must all reach each other
		n := 2 + rng.IntN(8)
		all, silent := SetOf(upTo(n)...), map[int]Set{}
		for i := range n {
			var s Set
			for j := range n {
				if i != j && rng.IntN(3) == 0 {
					s.Add(j)
				}
			}
			silent[i] = s
		}
		rest := all
		for _, s := range disconnected(all, silent) {
			rest.Del(s)
		}
		for _, a := range rest.Slots() {
			for _, b := range rest.Slots() {
				sa, sb := silent[a], silent[b]
				if sa.Has(b) && sb.Has(a) {
					t.Fatalf("%d and %d do not reach each other", a, b)
				}
			}
		}
	}
}

func says(slot int, gone []ID, groups ...groupProgress) receivedPromise {
	return receivedPromise{ID{slot, 1}, promise{Groups: groups, Gone: gone}}
}

func state(id uint64, slots Set, done ...Done) groupProgress {
	return groupProgress{GroupDone{Group: id, Done: done}, slots, Set{}, uint32(id)}
}

func TestPlan(t *testing.T) {
	v := testView(0, 0, 1, 1, 2) // three hosts, with the ranks {0, 1}, {2, 3} and {4}
	all, g := SetOf(0, 1, 2, 3, 4), SetOf(2, 4)
	drop := func(k Cause, slots ...int) (d []suspicion) {
		for _, s := range slots {
			d = append(d, suspicion{ID: ID{s, 1}, Kind: k, Why: "x"})
		}
		return d
	}
	for name, c := range map[string]struct {
		votes   []receivedPromise
		ch      intent
		cuts    []Cut
		missing Set
	}{
		"the cut is where the furthest survivor is": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 6})), says(2, []ID{{3, 1}}, state(1, all, Done{2, 4})), says(4, nil, state(1, all, Done{4, 5}))},
			intent{drop: drop(CauseDied, 3)}, []Cut{{1, 6, "", all, Set{}}}, Set{}},
		"what the dropped returned from does not bind": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5})), says(2, nil, state(1, all, Done{2, 5}, Done{3, 6})), says(3, nil, state(1, all, Done{3, 6})), says(4, nil, state(1, all, Done{4, 5}))},
			intent{drop: drop(CauseLate, 3)}, []Cut{{1, 5, "", all, Set{}}}, Set{}},
		"what a leaver returned from does": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5})), says(2, nil, state(1, all, Done{2, 5}, Done{3, 6})), says(3, nil, state(1, all, Done{3, 6})), says(4, nil, state(1, all, Done{4, 5}))},
			intent{drop: drop(CauseLeft, 3)}, []Cut{{1, 6, "", all, Set{}}}, Set{}},
		"no word of 4": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5})), says(2, []ID{{3, 1}}, state(1, all, Done{2, 5}))},
			intent{drop: drop(CauseDied, 3)}, []Cut{{1, 5, "", all, Set{}}}, SetOf(4)},
		"3 lives, and 2 does not know how far it is": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5})), says(2, nil, state(1, all, Done{2, 5}))},
			intent{drop: drop(CauseSilent, 4)}, []Cut{{1, 5, "", all, Set{}}}, SetOf(3)},
		"a group that loses nobody has no cut": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5})), says(2, nil, state(1, all, Done{2, 5}), state(7, g, Done{2, 1})), says(3, nil, state(1, all, Done{3, 5})), says(4, nil, state(7, g, Done{4, 1}))},
			intent{drop: drop(CauseLate, 1)}, []Cut{{1, 5, "", all, Set{}}}, Set{}},
		"a promise that does not know the group yet is at its start": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5})), says(2, nil, state(1, all, Done{2, 5}, Done{3, 5}), state(7, g, Done{2, 0})), says(3, nil), says(4, nil, state(1, all, Done{4, 5}))},
			intent{drop: drop(CauseLate, 1)}, []Cut{{1, 5, "", all, Set{}}}, Set{}},
		"a failed group": {
			[]receivedPromise{says(0, nil), says(1, nil), says(2, nil, state(7, g, Done{2, 3})), says(3, nil), says(4, nil, state(7, g, Done{4, 2}))},
			intent{fails: []cutRequest{{7, "mismatch", Set{}}}}, []Cut{{7, 3, "mismatch", g, Set{}}}, Set{}},
		"a word about another host does not count": {
			[]receivedPromise{says(0, nil, state(1, all, Done{0, 5}, Done{1, 5}, Done{4, 9})), says(2, []ID{{3, 1}}, state(1, all, Done{2, 5})), says(4, nil, state(1, all, Done{4, 5}))},
			intent{drop: drop(CauseDied, 3)}, []Cut{{1, 5, "", all, Set{}}}, Set{}},
	} {
		val, missing := planValue(v, c.votes, c.ch)
		if !reflect.DeepEqual(val.Cuts, c.cuts) || missing != c.missing {
			t.Errorf("%s: cuts %+v, missing %v\nwant %+v, %v", name, val.Cuts, missing.Slots(), c.cuts, c.missing.Slots())
		}
		if n := len(val.members(v)); n != len(v.Members)-len(c.ch.drop) {
			t.Errorf("%s: %d members", name, n)
		}
	}
}

func said(slot int, g, seq uint64, arrived uint64, waits, wseq uint64, missing ...int) answer {
	return answer{question: question{slot, waitfor.Op{Group: g, Seq: seq}}, replied: true,
		waitReply: waitReply{Arrived: arrived, WaitGroup: waits, WaitSeq: wseq, Missing: SetOf(missing...)}}
}

func TestJudgeWaits(t *testing.T) {
	root := waitfor.Op{Group: 5, Seq: 7}
	mute := answer{question: question{2, root}, timedOut: true}
	over := said(1, 5, 7, 6, 8, 2, 3)
	over.Over = true
	for name, c := range map[string]struct {
		asked      []answer
		late, ring []int
	}{
		"it computes":                         {[]answer{said(1, 5, 7, 6, 0, 0)}, []int{1}, nil},
		"it does not answer":                  {[]answer{mute}, []int{2}, nil},
		"it has arrived meanwhile":            {[]answer{said(1, 5, 7, 7, 0, 0)}, nil, nil},
		"it waits for one who computes":       {[]answer{said(1, 5, 7, 6, 8, 2, 3), said(3, 8, 2, 1, 0, 0)}, nil, nil},
		"... and the timeout of that is over": {[]answer{over, said(3, 8, 2, 1, 0, 0)}, []int{3}, nil},
		"a ring":                              {[]answer{said(1, 5, 7, 6, 8, 2, 0), said(0, 8, 2, 1, 5, 7, 1)}, nil, []int{1, 0}},
		"a ring behind one that waits": {[]answer{said(1, 5, 7, 6, 8, 2, 3), said(3, 8, 2, 1, 9, 1, 4), said(4, 9, 1, 0, 8, 2, 3)},
			nil, []int{3, 4}},
		"one of the ring has arrived": {[]answer{said(1, 5, 7, 6, 8, 2, 0), said(0, 8, 2, 2, 5, 7, 1)}, nil, nil},
		"one of the ring has moved": {[]answer{said(1, 5, 7, 6, 8, 2, 0), said(0, 8, 2, 1, 5, 7, 1), said(1, 9, 9, 0, 8, 3, 0)},
			nil, nil},
		"a sink goes before a ring": {[]answer{said(1, 5, 7, 6, 8, 2, 0), said(0, 8, 2, 1, 5, 7, 1), mute}, []int{2}, nil},
	} {
		late, ring := analyse(root, c.asked)
		slots := func(as []answer) (s []int) {
			for _, a := range as {
				s = append(s, a.rank)
			}
			return s
		}
		if !slices.Equal(slots(late), c.late) || !slices.Equal(slots(ring), c.ring) {
			t.Errorf("%s: late %v, ring %v", name, slots(late), slots(ring))
		}
	}
	_, ring := analyse(root, []answer{said(1, 5, 7, 6, 8, 2, 0), said(0, 8, 2, 1, 5, 7, 1)})
	if got, want := describeDeadlock(ring), "deadlock: rank 0 waits in op 7 of group 5 for rank 1, rank 1 waits in op 2 of group 8 for rank 0"; got != want {
		t.Errorf("%s", got)
	}
}

func TestRingIsFoundFast(t *testing.T) { // each of 600 ranks waits for all others; no path may be walked twice
	var asked []answer
	all := SetOf(upTo(600)...)
	for i := range 600 {
		g := uint64(i / 300)
		a := answer{question: question{i, waitfor.Op{Group: 1 - g + 10, Seq: 1}}, replied: true, waitReply: waitReply{WaitGroup: g + 10, WaitSeq: 1, Missing: all}}
		if g == 1 {
			a.WaitGroup, a.Missing = 12, SetOf(999)
		}
		asked = append(asked, a)
	}
	begin := time.Now()
	if _, ring := analyse(waitfor.Op{}, asked); ring != nil {
		t.Error("there is no ring")
	}
	if d := time.Since(begin); d > 5*time.Second {
		t.Errorf("took %v", d)
	}
}

func TestBallots(t *testing.T) {
	a, b := Ballot{ballotBase(5) + 1, 3}, Ballot{ballotBase(5) + 1, 4}
	if !a.Less(b) || b.Less(a) || a.Less(a) || !b.Less(Ballot{ballotBase(5) + 2, 0}) {
		t.Error("order")
	}
	for epoch, void := range map[uint64]bool{4: false, 5: false, 6: true, 7: true} {
		if a.Void(epoch) != void {
			t.Errorf("a ballot of epoch 5 in epoch %d: void %v", epoch, a.Void(epoch))
		}
	}
	last := Ballot{ballotBase(1<<20-1) + 7, 0} // a ballot of the last epoch before the numbers wrap around
	if !last.Void(1<<20) || last.Void(1<<20-1) {
		t.Error("wrap")
	}
}

// fakeBoard holds the records of the other members.
type fakeBoard map[ID]Record

func (b fakeBoard) Publish(Record)                 {}
func (b fakeBoard) Read(id ID) (r Record, ok bool) { r, ok = b[id]; return r, ok }

func find[T any](t *testing.T, es []Effect) (x T) {
	t.Helper()
	for _, e := range es {
		if s, ok := e.(Send); ok {
			if x, ok := s.Msg.(T); ok {
				return x
			}
		}
	}
	t.Fatalf("no %T in %+v", x, es)
	return x
}

func TestProxy(t *testing.T) {
	value := Value{Epoch: 2, Stay: SetOf(0)}
	voted := Record{Epoch: 1, Promised: Ballot{4097, 3}, Accepted: Ballot{4097, 3}, Value: appendValue(nil, value)}
	higher := Record{Epoch: 1, Promised: Ballot{4200, 1}}
	later := Record{Epoch: 2, Promised: Ballot{8193, 1}}
	broken := voted
	broken.Value = []byte{1}
	ballot := Ballot{4099, 3}
	for name, c := range map[string]struct {
		board    fakeBoard
		promises bool // the promise must include the dead member's proxy vote
		accepted Ballot
		accepts  bool // the acceptance must include the dead member's proxy vote
	}{
		"nobody voted":                      {fakeBoard{}, true, Ballot{}, true},
		"the dead one accepted":             {fakeBoard{{1, 1}: voted}, true, voted.Accepted, true},
		"a living one accepted":             {fakeBoard{{2, 1}: voted}, true, voted.Accepted, true},
		"another promised a higher ballot":  {fakeBoard{{2, 1}: higher}, true, Ballot{}, false},
		"another knows a later view":        {fakeBoard{{2, 1}: later}, false, Ballot{}, false},
		"a record that cannot be read":      {fakeBoard{{1, 1}: broken}, false, Ballot{}, true},
		"a vote of an earlier view is none": {fakeBoard{{1, 1}: {Epoch: 0, Promised: Ballot{9999, 1}}}, true, Ballot{}, true},
	} {
		m, _ := New(Config{Self: ID{0, 1}, View: testView(0, 0, 0, 1), Board: c.board}, ms)
		m.Step(2*ms, Received{From: ID{3, 1}, Msg: prepare{header: header{1}, Ballot: ballot}})
		es := m.Step(3*ms, Died{ID{1, 1}}) // the promise is sent again, now also for the dead rank
		p := find[promise](t, es)
		if (len(p.Dead) == 1) != c.promises || p.Accepted != c.accepted || len(p.Gone) != 1 {
			t.Errorf("%s: promise %+v", name, p)
		}
		a := find[accepted](t, m.Step(4*ms, Received{From: ID{3, 1}, Msg: accept{header{1}, ballot, value}}))
		if (len(a.Dead) == 1) != c.accepts {
			t.Errorf("%s: accepted %+v", name, a)
		}
	}
}

func TestAcceptorRefuses(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	b := Ballot{4099, 2}
	m.Step(2*ms, Received{From: ID{2, 1}, Msg: prepare{header: header{1}, Ballot: b}})
	low := Ballot{4098, 1}
	if n := find[nack](t, m.Step(3*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{1}, Ballot: low}})); n.Promised != b {
		t.Errorf("%+v", n)
	}
	find[nack](t, m.Step(3*ms, Received{From: ID{1, 1}, Msg: accept{header{1}, low, Value{Epoch: 2}}}))
	for _, e := range m.Step(4*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{1}, Ballot: Ballot{5000, 2}}}) {
		if s, ok := e.(Send); ok {
			t.Errorf("a ballot in another's name is answered: %+v", s)
		}
	}
}

func TestCreated(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2, 3)
	m.Step(2*ms, Received{From: ID{1, 1}, Msg: commit{Value{Epoch: 2, Size: 4, Stay: SetOf(0, 1, 2), Cuts: []Cut{{Group: 1, Seq: 4}}}}})
	m.Step(2*ms, Received{From: ID{1, 1}, Msg: commit{Value{Epoch: 3, Size: 4, Stay: SetOf(0, 1), Cuts: []Cut{{Group: 1, Seq: 5}}}}})
	for i, c := range []struct {
		slots   Set
		epoch   uint64
		version uint64
		active  Set
	}{
		{SetOf(0, 1), 1, 1, SetOf(0, 1)}, {SetOf(0, 3), 2, 2, SetOf(0)},
		// The group has lost a member without a cut. The next view change must cut it, as it does on the ranks that knew the group at the
		// time of the loss.
		{SetOf(0, 3), 1, 1, SetOf(0, 3)}, {SetOf(0, 2, 3), 1, 1, SetOf(0, 2, 3)},
	} {
		id := uint64(50 + i)
		m.Step(3*ms, Created{Group{ID: id, Slots: c.slots, Version: c.epoch}, c.epoch})
		if g, ok := m.Group(id); !ok || g.Version != c.version || g.Active != c.active || g.Cut != 0 {
			t.Errorf("%v since epoch %d: %+v", c.slots.Slots(), c.epoch, g)
		}
	}
	if g, _ := m.Group(1); g.Version != 3 || g.Cut != 5 {
		t.Errorf("%+v", g)
	}
	m.Step(4*ms, Dropped{50})
	if _, ok := m.Group(50); ok {
		t.Error("a dropped group is still there")
	}
}

func TestCreatedAfterThePromise(t *testing.T) { // the group is closed before it decides an operation
	m := testMachine(ID{0, 1}, 0, 1, 2)
	es := m.Step(2*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{1}, Ballot: Ballot{4097, 1}, Suspects: []suspicion{{ID: ID{2, 1}, Kind: CauseLate}}}})
	c := es[slices.IndexFunc(es, func(e Effect) bool { _, ok := e.(Close); return ok })].(Close)
	m.Step(2*ms, Closed{Ballot: c.Ballot})
	for _, e := range m.Step(3*ms, Created{Group{ID: 7, Slots: SetOf(0, 2)}, 1}) {
		if c, ok := e.(Close); ok && slices.Equal(c.Groups, []uint64{1, 7}) {
			return
		}
	}
	t.Error("group 7 stays open")
}

// The view change names only the group, to give it a delayed cut. It evicts none of the group's members.
func TestCreatedAfterANamedPromise(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	m.Step(2*ms, Received{From: ID{1, 1}, Msg: prepare{header: header{1}, Ballot: Ballot{4097, 1}, Groups: []uint64{7}}})
	m.Step(2*ms, Closed{Ballot: Ballot{4097, 1}})
	for _, e := range m.Step(3*ms, Created{Group{ID: 7, Slots: SetOf(0, 2)}, 1}) {
		if c, ok := e.(Close); ok && slices.Contains(c.Groups, 7) {
			return
		}
	}
	t.Error("group 7 stays open")
}

func TestOrphan(t *testing.T) { // the next view change cuts a group that no acceptor knew
	m := testMachine(ID{0, 1}, 0, 1, 2)
	m.Step(2*ms, Created{Group{ID: 7, Slots: SetOf(0, 2), Version: 1}, 1})
	es := m.Step(3*ms, Received{From: ID{1, 1}, Msg: commit{Value{Epoch: 2, Size: 3, Stay: SetOf(0, 1), Cuts: []Cut{{Group: 1}}}}})
	if g, _ := m.Group(7); g.Version != 1 || g.Active != SetOf(0, 2) {
		t.Errorf("%+v", g)
	}
	if p := find[prepare](t, es); !slices.Contains(p.Groups, 7) || len(p.Suspects) != 0 {
		t.Errorf("%+v", p)
	}
}

func TestOwnPauseDoesNotCountAgainstOthers(t *testing.T) { // a resumed process does not suspect the others
	m := testMachine(ID{1, 1}, 0, 1, 2)
	m.Step(2*ms, Silent{ID{0, 1}})
	m.Step(2*ms, Silent{ID{2, 1}}) // the rank is alone for two heartbeat limits, without a quorum
	es := m.Step(10*time.Second, Tick{})
	if m.over {
		t.Fatalf("gives up at once after a pause: %+v", es)
	}
	at := 10 * time.Second
	for range 40 {
		at += 10 * ms
		es = m.Step(at, Tick{})
		if m.over {
			break
		}
	}
	if !m.over {
		t.Error("never gives up")
	}
	if n, ok := es[len(es)-1].(NoQuorum); !ok || !strings.Contains(n.Why, "2 of the 3 ranks of epoch 1 cannot be reached (0, 2)") {
		t.Errorf("%+v", es)
	}
}

func TestVouch(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 1)
	es := m.Step(2*ms, Silent{ID{2, 1}})
	if a := find[livenessQuery](t, es); a.ID != (ID{2, 1}) {
		t.Errorf("%+v", a)
	}
	m.Step(3*ms, Received{From: ID{1, 1}, Msg: livenessReply{header{1}, ID{2, 1}, false}})
	if m.proposer.attempt != nil {
		t.Error("one that is vouched for is suspected")
	}
	m.Step(4*ms, Received{From: ID{1, 1}, Msg: livenessReply{header{1}, ID{2, 1}, true}})
	if m.proposer.attempt == nil || m.proposer.attempt.prepare.Suspects[0].Kind != CauseDied {
		t.Error("one that is dead by its host's word is not suspected")
	}
	b := testMachine(ID{1, 1}, 0, 1, 1)
	if v := find[livenessReply](t, b.Step(2*ms, Received{From: ID{0, 1}, Msg: livenessQuery{header{1}, ID{2, 1}}})); v.Dead {
		t.Errorf("%+v", v)
	}
	b.Step(3*ms, Died{ID{2, 1}})
	if v := find[livenessReply](t, b.Step(4*ms, Received{From: ID{0, 1}, Msg: livenessQuery{header{1}, ID{2, 1}}})); !v.Dead {
		t.Errorf("%+v", v)
	}
}

func TestTooFarBehind(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 1, 2)
	for e := uint64(2); e < keptChanges+10; e++ {
		m.Step(Time(e)*ms, Received{From: ID{1, 1}, Msg: commit{Value{Epoch: e, Size: 3, Stay: m.all}}})
	}
	b := find[evictionNotice](t, m.Step(time.Second, Received{From: ID{2, 1}, Msg: catchUpRequest{header{3}}}))
	old := testMachine(ID{2, 1}, 0, 1, 2)
	es := old.Step(2*ms, Received{From: ID{0, 1}, Msg: b})
	if _, ok := es[len(es)-1].(Evicted); !ok || !old.over {
		t.Errorf("%+v", es)
	}
	var n int
	for _, e := range m.Step(time.Second, Received{From: ID{2, 1}, Msg: catchUpRequest{header{keptChanges + 5}}}) {
		if s, ok := e.(Send); ok && s.To == (ID{2, 1}) {
			n++
		}
	}
	if n != 4 {
		t.Errorf("%d commits for one who misses 4", n)
	}
}

func TestNewRefusesAStranger(t *testing.T) {
	m, es := New(Config{Self: ID{9, 1}, View: testView(0, 1)}, ms)
	if _, ok := es[0].(Evicted); !ok || m.Step(2*ms, Tick{}) != nil {
		t.Errorf("%+v", es)
	}
}

func TestARankThatHasArrivedIsNotLate(t *testing.T) {
	m := testMachine(ID{0, 1}, 0, 0, 0)
	m.judge.late = []suspicion{{ID: ID{2, 1}, Kind: CauseLate, Group: 1, Seq: 5}}
	m.proposer.attempt = &attempt{promises: []receivedPromise{{ID{2, 1}, promise{Groups: []groupProgress{{GroupDone: GroupDone{Group: 1, Issued: 4}}}}}}}
	if drop := m.proposer.verdict().evict; len(drop) != 1 {
		t.Error("it has not arrived and goes free")
	}
	m.proposer.attempt.promises[0].Groups[0].Issued = 5
	if drop := m.proposer.verdict().evict; len(drop) != 0 {
		t.Error("it has arrived and is dropped")
	}
	m.judge.late[0].Seq = waitfor.Half(5, 1)
	m.proposer.attempt.promises[0].Groups[0].Owes = 5
	if drop := m.proposer.verdict().evict; len(drop) != 1 {
		t.Error("it has not combined and goes free")
	}
	m.proposer.attempt.promises[0].Groups[0].Owes = 6
	if drop := m.proposer.verdict().evict; len(drop) != 0 {
		t.Error("it has combined and is dropped")
	}
}

func TestProgressOfAJoinerThatHasNotStarted(t *testing.T) { // another member on the joiner's host reports its progress, which it knows from the admission
	v := testView(0, 0, 1)
	m, _ := New(Config{Self: ID{0, 1}, View: v, Groups: []Group{{ID: 1, Version: 1, Cut: 16}}}, ms)
	b := Ballot{4097, 2}
	m.Step(2*ms, Received{From: ID{2, 1}, Msg: prepare{header: header{1}, Ballot: b, Suspects: []suspicion{{ID: ID{2, 1}, Kind: CauseLeft}}}})
	p := find[promise](t, m.Step(2*ms, Closed{b, []GroupDone{{1, []Done{{0, 18}, {1, 0}}, 18, 0}}}))
	if d := p.Groups[0].Done; d[0].Seq != 18 || d[1].Seq != 16 {
		t.Errorf("%+v", d)
	}
}
