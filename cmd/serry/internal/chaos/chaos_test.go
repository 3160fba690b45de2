package chaos

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// TestMain makes the test binary the ranks too.
func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "rank" {
		if err := Rank(context.Background(), os.Args[2], os.Stdin, os.Stdout); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(m.Run())
}

// tagged is the test binary in which points can be armed: this one, or one that is built with the tag.
var tagged = sync.OnceValues(func() (string, error) {
	if faultpoint.Enabled {
		return os.Executable()
	}
	dir, err := os.MkdirTemp("", "chaos")
	if err != nil {
		return "", err
	}
	exe := filepath.Join(dir, "chaos.test")
	args := []string{"test", "-c", "-vet=off", "-tags", "faultpoint", "-o", exe}
	if race.Enabled {
		args = append(args, "-race")
	}
	if out, err := exec.Command("go", append(args, ".")...).CombinedOutput(); err != nil {
		return "", fmt.Errorf("go test -c -tags faultpoint: %w\n%s", err, out)
	}
	return exe, nil
})

func options(t *testing.T) Options {
	exe, err := tagged()
	require.NoError(t, err)
	return Options{Self: []string{exe, "rank"}, Tagged: true, Keep: filepath.Join(os.TempDir(), "serry-chaos-kept")}
}

// clean says that a run kept every promise, and writes it down.
func clean(t *testing.T, r *Result, err error) {
	t.Helper()
	require.NoError(t, err)
	var b bytes.Buffer
	r.Print(&b)
	t.Log("\n" + b.String())
	require.Empty(t, r.Found)
	require.Zero(t, r.Violations+r.Hangs+r.WrongBlames)
	if r.Skipped == "" {
		require.Positive(t, r.Faults)
		require.Positive(t, r.Machines, "no machine was run again")
	}
}

// counted requires the limits of a run that are counts, and not times or memory.
func counted(t *testing.T, r *Result) {
	t.Helper()
	for _, b := range r.Bars {
		if b.Unit == "" {
			require.True(t, b.OK, "%+v", b)
		}
	}
}

// scale is how much is done: by default little, with the tag long much.
func scale(n int) int {
	if long.Enabled && !race.Enabled {
		return 20 * n
	}
	return max(1, n/4)
}

// defaults returns Defaults, with a longer deadline under the race detector. There a rank is so slow to fill
// its large messages that a busy machine would get it evicted for being late.
func defaults() Config {
	cfg := Defaults()
	if race.Enabled {
		cfg.Deadline *= 5
	}
	return cfg
}

// TestDrawnFaults does faults of all kinds.
func TestDrawnFaults(t *testing.T) {
	long.Slow(t)
	for _, x := range []struct {
		links        string
		hosts, ranks int
		faults       int
	}{
		{"shm", 1, 4, 30}, {"mixed", 1, 4, 20}, {"tcp", 1, 5, 10},
		{"shm", 2, 4, 10}, {"shm", 3, 6, 8},
	} {
		t.Run(fmt.Sprintf("%s on %d hosts", x.links, x.hosts), func(t *testing.T) {
			cfg := defaults()
			cfg.Links, cfg.Hosts, cfg.Ranks, cfg.Faults = x.links, x.hosts, x.ranks, scale(x.faults)
			r, err := Run(t.Context(), options(t), cfg)
			clean(t, r, err)
			counted(t, r)
		})
	}
}

// TestScriptedLinksKeepNoDeadRank: every other world has faults on its links, which must not show up as a leak.
func TestScriptedLinksKeepNoDeadRank(t *testing.T) {
	cfg := defaults()
	cfg.Kinds, cfg.Faults, cfg.PerWorld, cfg.Resident = []string{"kill"}, 2, 1, 0
	r, err := Run(t.Context(), options(t), cfg)
	clean(t, r, err)
	counted(t, r)
}

// TestGPUFaults does the same with all buffers in GPU memory. With the build tag long, the first run has 200 kills.
func TestGPUFaults(t *testing.T) {
	long.Slow(t)
	gputest.Use(t)
	for _, x := range []struct {
		name          string
		kinds         []string
		hosts, faults int
	}{{"kills", []string{"point", "kill"}, 1, 10}, {"all kinds", nil, 1, 5}, {"two hosts", nil, 2, 5}} {
		t.Run(x.name, func(t *testing.T) {
			cfg := defaults()
			cfg.GPU, cfg.Kinds, cfg.Hosts, cfg.Faults = true, x.kinds, x.hosts, max(x.faults, scale(x.faults))
			r, err := Run(t.Context(), options(t), cfg)
			clean(t, r, err)
		})
	}
}

// quickScenarios run without the build tag long: one each for a death, a stop, a broken connection and a partition, and those of
// briefScenarios that take a few seconds.
var quickScenarios = []string{"kills", "stop", "reset", "cut", "overlap", "outage", "slow", "lossy"}

// briefScenarios take minutes at full size. These are their faults without the build tag long, and with it.
var briefScenarios = map[string][2]int{"overlap": {4, 60}, "outage": {2, 10}, "slow": {1, 2}, "lossy": {1, 3}, "mtu": {1, 1}}

// TestScenarios does each once or a few times. What it takes is not asked here.
func TestScenarios(t *testing.T) {
	long.Slow(t)
	few := map[string]int{"kills": 8, "kills-2g": 1, "reset": 10, "one-peer": 3, "cycles": 8, "late": 4, "cut": 1, "halves": 5}
	for _, s := range Scenarios() {
		if !long.Enabled && !testing.Short() && !slices.Contains(quickScenarios, s.Name) {
			continue
		}
		t.Run(s.Name, func(t *testing.T) {
			if s.Name == "cycles" && (testing.Short() || race.Enabled) {
				t.Skip("short: what grows shows after more cycles")
			}
			if testing.Short() && few[s.Name] == 0 {
				t.Skip("short: it waits for deadlines")
			}
			cfg := defaults()
			cfg.Faults = scale(max(2, few[s.Name]))
			if few[s.Name] == 1 {
				cfg.Faults = scale(1)
			}
			if faults, ok := briefScenarios[s.Name]; ok {
				cfg.brief = !long.Enabled || race.Enabled
				cfg.Faults = faults[b2i(!cfg.brief)]
			}
			rs, err := RunScenarios(t.Context(), options(t), cfg, s.Name)
			require.NoError(t, err)
			clean(t, rs[0], nil)
			if rs[0].Skipped == "" {
				require.NotEmpty(t, rs[0].Bars)
			}
			counted(t, rs[0])
		})
	}
}

// TestSeedFixesTheProgram: the same seed gives the same steps.
func TestSeedFixesTheProgram(t *testing.T) {
	text := func(seed uint64) string {
		p := &Program{Seed: seed, Ranks: 4}
		var b strings.Builder
		for step := range 20 {
			for _, m := range p.step(step) {
				fmt.Fprintln(&b, m.do, m.op, m.op.Root, m.op.To, m.op.Messages)
			}
		}
		return b.String()
	}
	require.Equal(t, text(1), text(1))
	require.NotEqual(t, text(1), text(2))
	kinds := map[string]bool{}
	for step := range 200 {
		for _, m := range (&Program{Seed: 1, Ranks: 4}).step(step) {
			kinds[m.op.Kind] = true
			require.NotZero(t, m.op.code()|history.Op(b2i(m.op.Kind == "p2p")), m.op.Kind)
		}
	}
	for _, k := range []string{"all_reduce", "all_gather", "all_to_all", "broadcast", "barrier", "reduce", "reduce_scatter", "gather", "scatter",
		"pair", "step", "p2p", "sub", "close"} {
		require.True(t, kinds[k], k)
	}
}

func b2i(b bool) int {
	if b {
		return 1
	}
	return 0
}

// TestItBites: links that corrupt what they carry beneath the checksum make results wrong, and that is found.
func TestItBites(t *testing.T) {
	exe, err := tagged()
	require.NoError(t, err)
	r, err := newRunner(t.Context(), Options{Self: []string{exe, "rank"}}, Config{Ranks: 3, Hosts: 1, Links: "tcp", Deadline: UsualLate}, "bites")
	require.NoError(t, err)
	defer r.close()
	w, err := NewWorld(RankArgs{Ranks: 3, Links: "tcp", Mode: pg.Continue, Seed: 3, LinkFaults: "(corrupt (kind p2p) (size 1..) (chance 0.3)) (corrupt (kind data) (offset 4096..) (chance 0.3))"}, r.launch)
	require.NoError(t, err)
	defer w.Close()
	require.NoError(t, w.StartAll())
	_, err = w.Live[0].Line("step 10", 30*time.Second)
	require.NoError(t, err)
	rep, err := w.Finish()
	require.NoError(t, err)
	found := map[string]int{}
	for _, v := range rep.Violations {
		found[v.Property]++
	}
	require.Positive(t, found["P2"], "%v", rep.Problems)
}

func TestBadNumbersAreRefused(t *testing.T) {
	for text, edit := range map[string]func(c *Config){
		"--ranks 2":       func(c *Config) { c.Ranks = 2 },
		"--hosts 5":       func(c *Config) { c.Hosts = 5 },
		"--faults 0":      func(c *Config) { c.Faults = 0 },
		"--links wire":    func(c *Config) { c.Links = "wire" },
		"--deadline 1ms":  func(c *Config) { c.Deadline = time.Millisecond },
		"--kinds nothing": func(c *Config) { c.Kinds = []string{"nothing"} },
		"--points here":   func(c *Config) { c.Points = []string{"here"} },
	} {
		cfg := Defaults()
		edit(&cfg)
		_, err := Run(t.Context(), Options{}, cfg)
		var usage *UsageError
		require.ErrorAs(t, err, &usage, text)
		require.ErrorContains(t, err, text)
		require.Equal(t, 2, usage.ExitStatus())
	}
	_, err := RunScenarios(t.Context(), Options{}, Defaults(), "none")
	require.ErrorContains(t, err, "--scenario none")
}

// TestRunEndsWithItsContext, with a result, and leaves no process.
func TestRunEndsWithItsContext(t *testing.T) {
	long.Slow(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	cfg := Defaults()
	cfg.Faults = 100000
	r, err := Run(ctx, options(t), cfg)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.Contains(t, r.Ended, "deadline exceeded", "it says what it has")
	rs, err := RunScenarios(ctx, options(t), cfg, "all")
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NotEmpty(t, rs[len(rs)-1].Ended)
}
