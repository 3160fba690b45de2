package collectives

import (
	"fmt"
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

// Every reachable state of the protocol on shared words is visited here: two or three ranks of one host run two operations
// one after the other, the second in the slot of the first (seal, propose, swap, publish, sleep, wake, reuse), while a rank
// dies before any step, or is excluded as one that was stopped and goes on at any time, or a change closes the word for
// nothing; the survivors' loops close, install and reopen, step by step as well.
//
// It is the production code that runs (stThread), each step of it once (stGraph). A state is the shared words, the bytes of
// the slots, and for each thread a hash of what its call depends on; what cannot make a difference any more is left out of it,
// so that somebody who looks again and sees the same is in the same state. In every state it is checked that
//
//   - what was returned is what the reported set makes of its contributions, and the set is that of its version (P2, P3),
//   - living members of the newest view have returned the same (P1), and nothing that a cut leaves to a later version (P3),
//   - nobody returns from an operation that others had done again when he last looked (P4),
//   - the area of a rank changes only while that rank runs (P4),
//   - survivors who have not returned can still move: nobody sleeps for ever (P5), and no state comes back on a path, so
//     that every path ends (P5).
//
// A sleeper is woken by others only, never by the clock. All contributions lie whole in slots, and nothing goes over links.
//
// Steps that commute with all that others do are no places to stop (stMemory says which). To say that one sleeps is one step,
// and so is to wake others. Their own steps are in TestWakes: when a wake is over nobody sleeps who looked before it began,
// whoever died or was stopped in the middle of another. What a wake does that was never ended makes some look again for
// nothing. Fine explorations have these steps too.
//
// Reduced explorations have fewer places to stop; each leaves out only what something that stays in comes to as well:
//
//   - The first half of a contribution is stored with the opening of its seal, the second with the seal. To read bytes commutes
//     with what is done to their seal, so who reads in between reads before or after as well.
//   - To read bytes and to look at the first of the seals again is one step. Who finds another seal throws the bytes away, so it
//     makes no difference which he has read; who finds the same seals has read what lay there all the time.
//   - A look at the decision and the swap that follows from nothing but this look are one step. A swap that fails is as if the
//     look had been the later one.
//   - Who waits falls asleep with his last look. Who is woken in between could have looked later. Only who has a new version
//     since he began to look begins again: he finds something else.
//   - Nobody looks before he has said that he sleeps, and to say it and to look at the first word is one step. Who is woken in
//     between could have said it later.
//   - To find that nobody sleeps is one step with the change before it. Who falls asleep from there on has seen the change.
//   - Of those who could close the word for a change that drops somebody one does, and he does not stop to look how far the
//     dropped have come. The first swap closes it for all, and the cut is the most that any of them says: he alone says the same.
//
// TestReduced compares what paths come to with those of whole explorations, and cmd/serry/internal/mutate has each kind find the mistakes
// that are made on purpose.

// stConfigs are the explorations of the ordinary run, and with the tag "long" of the long one.
func stConfigs() []stConfig {
	two := []Kind{AllReduce, AllReduce}
	one := []Kind{Reduce, AllReduce} // rank 0 alone reads, and what it gives itself is in no slot
	cs := []stConfig{
		{ranks: 2, depth: 1, ops: two, switches: -1},
		{ranks: 2, depth: 1, ops: two, switches: 1, faults: 1, stop: true},
		{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, stop: true, reduced: true},
		{ranks: 2, depth: 1, ops: two, switches: -1, fine: true},
		{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, crash: true},
		{ranks: 2, depth: 1, ops: two, switches: 0, faults: 1, empty: true},
		{ranks: 2, depth: 1, ops: []Kind{Barrier, AllReduce}, switches: -1},
		{ranks: 2, depth: 1, ops: one, switches: -1},
		{ranks: 2, depth: 1, ops: one, switches: -1, faults: 1, stop: true, reduced: true},
		{ranks: 3, depth: 1, ops: two, switches: -1, reduced: true},
		{ranks: 3, depth: 1, ops: two, switches: 0, faults: 1, crash: true},
		{ranks: 3, depth: 1, ops: two, switches: 0, faults: 1, stop: true},
		{ranks: 2, depth: 2, ops: append(two, AllReduce), switches: 1, faults: 1, crash: true, ahead: true},
	}
	if testing.Short() {
		return cs[:2]
	}
	if long {
		cs = append(cs,
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, stop: true},
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, crash: true, fine: true},
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, stop: true, all: true, fine: true, reduced: true},
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, empty: true, reduced: true},
			stConfig{ranks: 2, depth: 1, ops: two, switches: 2, faults: 1, empty: true},
			stConfig{ranks: 2, depth: 2, ops: append(two, AllReduce), switches: -1, ahead: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: -1},
			stConfig{ranks: 3, depth: 1, ops: two, switches: -1, faults: 1, crash: true, reduced: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: -1, faults: 1, stop: true, reduced: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: 1, faults: 1, stop: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: 0, faults: 2, crash: true, stop: true},
		)
	}
	return cs
}

// String names an exploration by what may happen in it.
func (c stConfig) String() string {
	s := fmt.Sprintf("%d ranks, %d operations", c.ranks, len(c.ops))
	switch c.ops[0] {
	case Barrier:
		s += ", a barrier first"
	case Reduce:
		s += ", a reduce first"
	}
	if c.ahead {
		s += fmt.Sprintf(", %d at once", c.depth)
	}
	for _, f := range []struct {
		may  bool
		name string
	}{{c.crash, "crash"}, {c.stop, "stop"}, {c.empty, "change for nothing"}} {
		if f.may {
			s += ", " + f.name
		}
	}
	if c.faults > 1 {
		s += fmt.Sprintf(" (%d faults)", c.faults)
	}
	if c.fine {
		s += ", fine"
	}
	if c.reduced {
		s += ", reduced"
	}
	if c.switches >= 0 {
		s += fmt.Sprintf(", at most %d switches", c.switches)
	}
	return s
}

func TestStates(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	for _, cfg := range stConfigs() {
		t.Run(cfg.String(), func(t *testing.T) {
			rep := explore(cfg)
			t.Log(rep)
			if rep.bad != "" {
				t.Fatal(rep.bad)
			}
			require.True(t, rep.complete)
			require.Greater(t, rep.states, 1000)
		})
	}
}

// TestStatesAreTheSame: an exploration has no chance in it, and what stops it is told with the way there.
func TestStatesAreTheSame(t *testing.T) {
	cfg := stConfig{ranks: 2, depth: 1, ops: []Kind{Barrier, Barrier}, switches: -1}
	a, b := explore(cfg), explore(cfg)
	require.Equal(t, a.states, b.states)
	require.Equal(t, a.edges, b.edges)
	require.True(t, a.complete)
	cfg.limit = 100
	require.False(t, explore(cfg).complete)
}

// TestNothingOfUseIsForgotten: what a thread's hash leaves out makes no difference to what paths come to.
func TestNothingOfUseIsForgotten(t *testing.T) {
	if testing.Short() {
		t.Skip("a matter of how states are told apart, not of the protocol")
	}
	two := []Kind{AllReduce, AllReduce}
	for _, cfg := range []stConfig{
		{ranks: 2, depth: 1, ops: two, switches: -1},
		{ranks: 2, depth: 1, ops: two, switches: 1, faults: 1, stop: true},
		{ranks: 2, depth: 1, ops: two, switches: 1, faults: 1, crash: true},
	} {
		less := explore(cfg)
		cfg.exact = true
		all := explore(cfg)
		t.Logf("%v: %d states instead of %d, %d ends", cfg, less.states, all.states, len(all.ends))
		require.Empty(t, less.bad+all.bad)
		require.True(t, cfg.faults == 0 || len(all.ends) > 10)
		for e := range all.ends {
			require.Contains(t, less.ends, e)
		}
		require.Len(t, less.ends, len(all.ends))
	}
}

// TestStepsAreRemembered: a step that is done from memory is what the production code does, on paths by the dice.
func TestStepsAreRemembered(t *testing.T) {
	if testing.Short() {
		t.Skip("a matter of how states are visited, not of the protocol")
	}
	paths := 300
	if long {
		paths = 3_000
	}
	for _, cfg := range stConfigs() {
		rep := wander(cfg, paths)
		t.Logf("%v: %d steps, %d different", cfg, rep.edges, rep.learned)
		require.Empty(t, rep.bad)
	}
}

// TestReduced: paths of a reduced exploration come to what those of the whole one do.
func TestReduced(t *testing.T) {
	if testing.Short() {
		t.Skip("a matter of how states are visited, not of the protocol")
	}
	two := []Kind{AllReduce, AllReduce}
	cs := []stConfig{
		{ranks: 2, depth: 1, ops: two, switches: -1},
		{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, crash: true},
	}
	if long {
		cs = append(cs,
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, stop: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: -1},
			stConfig{ranks: 3, depth: 1, ops: two, switches: 0, faults: 1, crash: true}, // a part, which has two who close
		)
	}
	for _, cfg := range cs {
		whole := explore(cfg)
		require.Empty(t, whole.bad)
		part := cfg.switches >= 0
		cfg.reduced, cfg.switches = true, -1
		less := explore(cfg)
		t.Logf("%v: %d states instead of %d, %d ends", cfg, less.states, whole.states, len(less.ends))
		require.Empty(t, less.bad)
		for e := range whole.ends {
			require.Contains(t, less.ends, e)
		}
		require.True(t, part || len(less.ends) == len(whole.ends))
	}
}
