package collectives

import (
	"fmt"
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"
)

// full selects all cases. They would take too long under the race detector.
const full = long.Enabled && !race.Enabled

// These tests visit every reachable state of the protocol on shared words. Two or three ranks of one host run two operations, and the
// second reuses the staging buffer of the first. Meanwhile a rank may die before any step, a stopped rank may be evicted and resume at
// any time, or a view change may close the control word and lose no rank. The survivors' event loops close, install and reopen step by
// step too.
//
// The production code runs (stThread), but each step only once (stGraph). A state consists of the shared words, the bytes of the
// staging buffers, and for each thread a hash of what its call depends on. The hash omits what can no longer matter, so a thread that
// polls again and sees the same values is in the same state. Every state is checked for these properties:
//
//   - A result matches the contributions of the reported set, which is the set of its version (P2, P3).
//   - Live members of the newest view have returned the same results (P1), and none that a cut leaves to a later version (P3).
//   - No rank returns from an operation that others had already repeated when it last checked (P4).
//   - A rank's area changes only while that rank runs (P4).
//   - Survivors that have not returned can still advance, and no state repeats on a path, so every path ends (P5).
//
// Only another thread wakes a waiter, never the clock. All contributions fit in the staging buffers, and no links are used.
//
// A step that commutes with all other threads' steps is not a scheduling point (see stMemory). Registering as a waiter is one step,
// and so is waking. TestWakes explores their inner steps: after a wake, no waiter that checked before it is asleep, even if another
// waker died or stopped halfway. An unfinished wake only causes a spurious check. Fine explorations include these inner steps too.
//
// Reduced explorations have fewer scheduling points. Each omitted interleaving is equivalent to one that remains:
//
//   - The first half of a contribution is stored together with the clearing of its seal, and the second together with the seal. Reading
//     bytes commutes with changes of their seal, so a read in between is equivalent to one before or after.
//   - Reading the bytes and rechecking the first seal are one step. A reader that finds another seal discards the bytes. One that finds
//     the same seals has read bytes that did not change.
//   - A load of the control word and the swap that depends only on it are one step. A failed swap is equivalent to a later load.
//   - A waiter falls asleep with its last check. If woken in between, it could have checked later. It starts again only if its
//     process has installed a version since the check began, because it then finds something else.
//   - A thread registers as a waiter before it checks, in one step with its first load. If woken in between, it could have registered
//     later.
//   - Finding no waiter is one step with the preceding change. Any thread that falls asleep later has seen the change.
//   - For a view change that evicts a rank, only one member closes the control word, and it does not pause to read the evicted ranks'
//     progress. The first swap closes the word for all, and the cut is the highest progress reported, which one member reports alone.
//
// TestReduced compares the outcomes with those of full explorations, and cmd/serry/internal/mutate checks that both kinds find
// deliberate bugs.

// stConfigs returns the explorations to run. The build tag long selects larger ones.
func stConfigs() []stConfig {
	two := []Kind{AllReduce, AllReduce}
	one := []Kind{Reduce, AllReduce} // only rank 0 reads, and its own part is in no staging buffer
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
	if full {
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

// String names an exploration after the faults and interleavings that it covers.
func (c stConfig) String() string {
	s := fmt.Sprintf("%d ranks, %d operations", c.ranks, len(c.ops))
	switch c.ops[0] {
	case Barrier:
		s += ", a barrier first"
	case Reduce:
		s += ", a reduce first"
	}
	if c.ahead {
		s += fmt.Sprintf(", %d in flight", c.depth)
	}
	for _, f := range []struct {
		may  bool
		name string
	}{{c.crash, "a crash"}, {c.stop, "a stopped rank"}, {c.empty, "a view change that loses no rank"}} {
		if f.may {
			s += ", " + f.name
		}
	}
	if c.faults > 1 {
		s += fmt.Sprintf(" (%d faults)", c.faults)
	}
	if c.fine {
		s += ", fine-grained"
	}
	if c.reduced {
		s += ", reduced"
	}
	if c.switches >= 0 {
		s += fmt.Sprintf(", preemption bound %d", c.switches)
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

// An exploration is deterministic, and reports a failure together with the path to it.
func TestStatesAreTheSame(t *testing.T) {
	cfg := stConfig{ranks: 2, depth: 1, ops: []Kind{Barrier, Barrier}, switches: -1}
	a, b := explore(cfg), explore(cfg)
	require.Equal(t, a.states, b.states)
	require.Equal(t, a.edges, b.edges)
	require.True(t, a.complete)
	cfg.limit = 100
	require.False(t, explore(cfg).complete)
}

// What a thread's hash omits does not change the outcomes.
func TestThreadHashOmitsNothingRelevant(t *testing.T) {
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

// On random paths, a cached step has the same effect as the production code.
func TestStepsAreRemembered(t *testing.T) {
	if testing.Short() {
		t.Skip("a matter of how states are visited, not of the protocol")
	}
	paths := 300
	if full {
		paths = 3_000
	}
	for _, cfg := range stConfigs() {
		rep := wander(cfg, paths)
		t.Logf("%v: %d steps, %d different", cfg, rep.edges, rep.learned)
		require.Empty(t, rep.bad)
	}
}

// A reduced exploration reaches the same outcomes as the full one.
func TestReduced(t *testing.T) {
	if testing.Short() {
		t.Skip("a matter of how states are visited, not of the protocol")
	}
	two := []Kind{AllReduce, AllReduce}
	cs := []stConfig{
		{ranks: 2, depth: 1, ops: two, switches: -1},
		{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, crash: true},
	}
	if full {
		cs = append(cs,
			stConfig{ranks: 2, depth: 1, ops: two, switches: -1, faults: 1, stop: true},
			stConfig{ranks: 3, depth: 1, ops: two, switches: -1},
			// a bounded part of the exploration in which two ranks close the control word
			stConfig{ranks: 3, depth: 1, ops: two, switches: 0, faults: 1, crash: true},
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
