package fault

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/waitfor"
)

// scripted is the machine of rank 0, in a world whose programs are described by a function.
type scripted struct {
	*Machine
	clock Time
	state func(rank int) (w Waiting, responds bool)
}

// newScripted starts rank 0 as a joiner. Whether it is on probation depends on state.
func newScripted(ranks int, state func(rank int) (Waiting, bool)) *scripted {
	view := testView(make([]uint64, ranks)...)
	view.Epoch = 2
	m, effects := New(Config{Self: ID{0, 1}, View: view, HeartbeatLimit: simHL, AskTimeout: simAsk}, 0)
	s := &scripted{Machine: m, state: state}
	s.answer(effects)
	return s
}

// answer replies to the questions among the effects. A rank has arrived only at the operation that it waits in.
func (s *scripted) answer(effects []Effect) {
	about := func(rank int, group uint64) (Waiting, bool) {
		w, responds := s.state(rank)
		if w.Group == group && !waitfor.IsMessage(w.Seq) {
			w.Arrived = w.Seq
		}
		return w, responds
	}
	for _, e := range effects {
		if ask, ok := e.(AskWaiting); ok {
			w, _ := about(0, ask.Group)
			w.Token = ask.Token
			s.answer(s.Step(s.clock, w))
		}
		send, _ := e.(Send)
		q, asked := send.Msg.(waitQuery)
		if w, responds := about(send.To.Slot, q.Group); asked && responds {
			s.answer(s.Step(s.clock, Received{From: send.To, Msg: waitReply{
				header: q.header, Token: q.Token, Group: q.Group, Seq: q.Seq, Arrived: w.Arrived,
				WaitGroup: w.Group, WaitSeq: w.Seq, Missing: w.Missing, Caller: w.Caller,
			}}))
		}
	}
}

// repeat passes an event every millisecond, for d or until the machine wants a view change.
func (s *scripted) repeat(e Event, d Time) {
	for end := s.clock + d; s.clock < end && s.judge.decide(nil).isEmpty(); s.clock += ms {
		s.answer(s.Step(s.clock, e))
	}
}

// accused returns the cause for each rank that the machine wants to evict.
func (s *scripted) accused() map[int]Cause {
	causes := map[int]Cause{}
	for _, x := range s.judge.decide(nil).evict {
		causes[x.ID.Slot] = x.Kind
	}
	return causes
}

func waitingIn(group, admitted uint64, missing ...int) Waiting {
	return Waiting{Group: group, Seq: 1, Missing: SetOf(missing...), Caller: Caller{Admitted: admitted}}
}

func fixedStates(states ...Waiting) *scripted {
	return newScripted(len(states), func(rank int) (Waiting, bool) { return states[rank], true })
}

func TestJoinerIsNotBlamedForADeadlockOfEstablishedRanks(t *testing.T) {
	s := fixedStates(waitingIn(1, 2, 1), waitingIn(5, 0, 0, 2), waitingIn(1, 0, 1))
	s.repeat(Tick{}, 3*s.patience())
	s.repeat(Overdue{1, 1, SetOf(1)}, s.patience())
	require.Empty(t, s.accused())
	require.Len(t, s.groups.failures, 2)
	require.Contains(t, s.groups.failures[0].Why, "deadlock: rank 1 waits in op 1 of group 5 for rank 2")
}

// Ranks 0 and 1 have joined, and wait for each other in two groups. An established rank waits in each group. No rank
// waits for those, but their calls show which joiner is wrong.
func TestEstablishedCallsDecideBetweenTwoJoiners(t *testing.T) {
	calling := func(w Waiting, digest uint64) Waiting {
		w.Caller.WaitCall, w.Caller.WaitDigest = "a call", digest
		return w
	}
	for name, c := range map[string]struct {
		admitted uint64    // of rank 0; rank 1 has joined in epoch 3
		digests  [2]uint64 // the established ranks have 7
		culprit  int
	}{
		"the older one is wrong":     {2, [2]uint64{8, 7}, 0},
		"the older other is wrong":   {4, [2]uint64{7, 8}, 1},
		"the younger one is wrong":   {4, [2]uint64{8, 7}, 0},
		"the younger other is wrong": {2, [2]uint64{7, 8}, 1},
	} {
		states := []Waiting{
			calling(waitingIn(1, c.admitted, 1), c.digests[0]), calling(waitingIn(5, 3, 0), c.digests[1]),
			calling(waitingIn(1, 0, 1), 7), calling(waitingIn(5, 0, 0), 7),
		}
		want := map[int]Cause{c.culprit: CauseProbation}
		s := fixedStates(states...)
		s.repeat(Overdue{1, 1, SetOf(1)}, s.cfg.AskTimeout)
		require.Equal(t, want, s.accused(), "%s, at the timeout", name)

		delete(want, 1) // before the timeout, a joiner accuses only itself
		s = fixedStates(states...)
		s.repeat(Tick{}, 3*s.patience())
		require.Equal(t, want, s.accused(), "%s, before the timeout", name)
	}
}

// A slow member can delay the comparison of the calls, and the waits may end meanwhile.
func TestJoinerThatHasGoneOnIsNotEvicted(t *testing.T) {
	s := fixedStates(Waiting{Caller: Caller{Admitted: 3}}, Waiting{Caller: Caller{Admitted: 2}})
	waits := func(rank int, admitted uint64) answer {
		other := 1 - rank
		return answer{question: question{rank, waitfor.Op{Group: uint64(other + 1), Seq: 1}}, replied: true, waitReply: waitReply{
			WaitGroup: uint64(rank + 1), WaitSeq: 1, Missing: SetOf(other), Caller: Caller{Admitted: admitted},
		}}
	}
	g := newWaitGraph([]answer{waits(0, 3), waits(1, 2)})
	require.Equal(t, SetOf(0), g.culprits())
	var reports []Set
	s.tracer.findCulprits(g, func(culprits Set) { reports = append(reports, culprits) })
	s.answer(s.finishStep())
	require.Equal(t, []Set{{}}, reports)
}

func TestMessageInTransitIsNoDeadlock(t *testing.T) {
	frames, arriving := uint64(0), true
	s := newScripted(2, func(rank int) (Waiting, bool) {
		w := Waiting{Group: 1, Seq: waitfor.Message(1, 0, rank == 1), Missing: SetOf(1 - rank)}
		if arriving {
			frames++
		}
		if rank == 0 {
			w.Caller = Caller{Admitted: 2, Frames: frames}
		}
		return w, true
	})
	s.repeat(Tick{}, 3*max(s.patience(), simHL))
	require.Empty(t, s.accused())
	arriving = false
	s.repeat(Tick{}, 3*max(s.patience(), simHL))
	require.Equal(t, map[int]Cause{0: CauseProbation}, s.accused())
}

func TestJoinersTimeout(t *testing.T) {
	for name, c := range map[string]struct {
		rank1   Waiting // rank 2 is idle
		missing Set
		want    map[int]Cause
	}{
		"nobody else has made the call":  {Waiting{}, SetOf(1, 2), map[int]Cause{0: CauseProbation}},
		"an established rank has":        {waitingIn(1, 0, 2), SetOf(2), map[int]Cause{2: CauseLate}},
		"only another joiner has":        {waitingIn(1, 2, 2), SetOf(2), map[int]Cause{0: CauseProbation}},
		"an established rank is held up": {waitingIn(5, 0, 2), SetOf(1, 2), map[int]Cause{}},
	} {
		s := fixedStates(waitingIn(1, 2, c.missing.Slots()...), c.rank1, Waiting{})
		s.repeat(Overdue{1, 1, c.missing}, s.patience())
		require.Equal(t, c.want, s.accused(), name)
	}
}

func TestArbiter(t *testing.T) {
	call := func(digest, admitted uint64) *Caller {
		return &Caller{Call: "a call", Digest: digest, Admitted: admitted}
	}
	for name, c := range map[string]struct {
		calls []*Caller // nil: the rank does not respond; rank 0 has found that it differs from rank 1
		want  map[int]Cause
	}{
		"established ranks differ too": {[]*Caller{call(1, 0), call(2, 2), call(3, 0)}, map[int]Cause{}},
		"nobody is on probation":       {[]*Caller{call(1, 0), call(2, 0), {}}, map[int]Cause{}},
		"joiners are the majority":     {[]*Caller{call(1, 2), call(2, 0), call(1, 2)}, map[int]Cause{0: CauseProbation, 2: CauseProbation}},
		"all are joiners":              {[]*Caller{call(1, 3), call(2, 2)}, map[int]Cause{0: CauseProbation}},
		"a third rank is the cause":    {[]*Caller{call(1, 0), call(1, 0), call(2, 2)}, map[int]Cause{2: CauseProbation}},
		"a member does not arrive":     {[]*Caller{call(1, 0), call(2, 2), {}}, map[int]Cause{1: CauseProbation}},
		"the joiner has stopped":       {[]*Caller{call(1, 0), nil, call(1, 0)}, map[int]Cause{1: CauseLate}},
	} {
		s := newScripted(len(c.calls), func(rank int) (Waiting, bool) {
			if c.calls[rank] == nil {
				return Waiting{}, false
			}
			return Waiting{Caller: *c.calls[rank]}, true
		})
		s.answer(s.Step(0, Mismatched{Group: 1, Seq: 1, Peer: ID{1, 1}, Timeout: 2 * s.patience()}))
		s.repeat(Tick{}, 4*s.patience())
		require.Equal(t, c.want, s.accused(), name)
		require.Equal(t, len(c.want) == 0, len(s.groups.failures) == 1, "%s: the group fails", name)
	}
}

func TestWatchEndsWithTheProbation(t *testing.T) {
	states := []Waiting{{Caller: Caller{Admitted: 2}}, {}}
	s := fixedStates(states...)
	s.repeat(Tick{}, s.patience())
	require.NotZero(t, s.timer)
	states[0].Caller.Admitted = 0
	s.repeat(Tick{}, s.patience())
	require.Zero(t, s.timer)
}
