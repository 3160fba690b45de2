package sim

import (
	"flag"
	"runtime"
	"strings"
	"testing"

	"github.com/serry-project/serry/internal/base/race"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

var (
	first = flag.Uint64("sim.seed", 1, "first seed")
	runs  = flag.Int("sim.runs", 0, "how many schedules (default: as many as the test wants)")
	find  = flag.Int("sim.find", 0, "run at most so many schedules, until a promise is broken")
	storm = flag.Int("sim.faults", 0, "faults of each world that -sim.find runs (0: drawn)")
	trace = flag.Bool("sim.trace", false, "print what happened")
)

// TestSchedules runs worlds by their seeds, and wants no promise broken, and enough of everything to happen.
func TestSchedules(t *testing.T) {
	long.Slow(t)
	n := 20_000
	switch {
	case testing.Short():
		n = 300
	case race.Enabled || !long.Enabled:
		n = 2000
	}
	if *runs > 0 {
		n = *runs
	}
	if *trace {
		var r Runner
		defer r.Close()
		t.Log(r.Run(*first, Options{Trace: true}).Trace)
	}
	b := Run(t.Context(), *first, n, runtime.GOMAXPROCS(0), Options{}, nil)
	t.Logf("%d schedules, %.0f in a second; %d ended early", b.Schedules, b.PerSecond, b.Short)
	for _, f := range b.Failed {
		t.Errorf("seed %d: %d ranks, faults %v without %v: %s", f.Seed, f.Ranks, f.Faults, f.Without, strings.Join(f.Violations, "\n"))
	}
	if n >= 2000 {
		require.Empty(t, b.Uncovered, "these faults are in too few schedules: %v", b.Coverage)
		require.Less(t, b.Short, n/5, "too many worlds end early")
	}
}

// TestFind looks for the first schedule that breaks a promise. Package mutate runs it, with production code broken.
func TestFind(t *testing.T) {
	if *find == 0 {
		t.Skip("with -sim.find")
	}
	var r Runner
	defer r.Close()
	for i := range uint64(*find) {
		if w := r.Run(*first+i, Options{Faults: *storm}); len(w.Violations) > 0 {
			t.Fatalf("schedule %d: %v", i+1, w.Violations[0])
		}
	}
}

// TestReplay runs worlds twice: the same must happen.
func TestReplay(t *testing.T) {
	long.Slow(t)
	var r Runner
	defer r.Close()
	for seed := range uint64(40) {
		a := r.Run(seed+1, Options{Trace: true})
		b := r.Run(seed+1, Options{Trace: true})
		require.Equal(t, a.Trace, b.Trace, "seed %d runs differently the second time", seed+1)
	}
}

func TestLanes(t *testing.T) {
	long.Slow(t)
	var r Runner
	defer r.Close()
	operations := 0
	for seed := range uint64(max(*runs, 100)) {
		x := r.Run(*first+seed, Options{Hosts: 1})
		require.Empty(t, x.Violations, "seed %d", x.Seed)
		operations += x.Coverage.LaneOperations
	}
	require.Greater(t, operations, 1000)
}
