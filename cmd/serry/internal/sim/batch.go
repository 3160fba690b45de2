package sim

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Batch is the result of many schedules, as serry sim prints it.
type Batch struct {
	Command     string   `json:"command,omitempty"`
	Schedules   int      `json:"schedules"`
	Seed        uint64   `json:"seed"` // the first schedule's seed
	Violations  int      `json:"violations"`
	SeedsFailed []uint64 `json:"seeds_failed"`
	PerSecond   float64  `json:"schedules_per_s"`
	Seconds     float64  `json:"seconds"`
	Cores       int      `json:"cores"`
	EndStates   int      `json:"distinct_end_states"`
	Views       int64    `json:"views"`
	Operations  int64    `json:"operations"`
	Accesses    int64    `json:"accesses"` // accesses to words in shared memory
	Virtual     float64  `json:"virtual_seconds"`
	Deepest     int      `json:"ranks_max"`

	// Short counts the schedules that ended before the minimum of Least, because no rank was left. In any other schedule, falling short of
	// that minimum is a violation.
	Short int `json:"ended_early"`

	// Coverage is the share of the schedules that had each kind of fault. Uncovered names the kinds whose share is too small: under 2%, or
	// under 0.5% for a death in one phase of a view change.
	Coverage  map[string]float64 `json:"coverage"`
	Uncovered []string           `json:"uncovered,omitempty"`

	// Failed describes the schedules with violations. The first 20 are shrunk to the fewest faults that still fail, if they have at most 64
	// ranks.
	Failed []*Failure `json:"failed,omitempty"`
}

// Failure is a schedule in which a promise was broken.
type Failure struct {
	Seed       uint64   `json:"seed"`
	Ranks      int      `json:"ranks"`
	Violations []string `json:"violations"`
	Faults     []string `json:"faults"`  // all planned faults
	Without    []int    `json:"without"` // indexes of the faults that the failure does not need
}

// Run runs n schedules with consecutive seeds on the given number of threads, or until ctx ends. It calls progress about once a second.
func Run(ctx context.Context, seed uint64, n, threads int, o Options, progress func(done, failed int)) *Batch {
	b := &Batch{Seed: seed, Cores: runtime.NumCPU(), Coverage: map[string]float64{}}
	var mu sync.Mutex
	var next atomic.Int64
	var in [kinds]int
	ends := map[uint64]struct{}{}
	begin, told := time.Now(), time.Now()
	var wg sync.WaitGroup
	for range threads {
		wg.Go(func() {
			var r Runner
			defer r.Close()
			for ctx.Err() == nil {
				i := next.Add(1) - 1
				if i >= int64(n) {
					return
				}
				w := r.Run(seed+uint64(i), o)
				var f *Failure
				if len(w.Violations) > 0 {
					mu.Lock()
					many := len(b.Failed) >= shrunk
					mu.Unlock()
					f = r.failure(ctx, w, o, !many && w.Ranks <= 64) // a larger world can take minutes for each try
				}
				mu.Lock()
				b.add(w, &in, ends, f)
				if progress != nil && time.Since(told) > time.Second {
					told = time.Now()
					progress(b.Schedules, len(b.SeedsFailed))
				}
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	b.Seconds = time.Since(begin).Seconds()
	b.PerSecond = float64(b.Schedules) / b.Seconds
	b.EndStates = len(ends)
	slices.Sort(b.SeedsFailed)
	for k := range kinds {
		share := float64(in[k]) / float64(max(b.Schedules, 1))
		b.Coverage[k.String()] = share
		if least := k.least(); share < least && o.Ranks == 0 && o.Hosts == 0 && o.Faults == 0 {
			b.Uncovered = append(b.Uncovered, k.String())
		}
	}
	return b
}

// least returns the smallest share of the schedules in which a kind of fault must occur.
func (k Kind) least() float64 {
	if k.Death() {
		return 0.005
	}
	return 0.02
}

func (b *Batch) add(w *Result, in *[kinds]int, ends map[uint64]struct{}, f *Failure) {
	b.Schedules++
	for k, c := range w.Coverage.Kinds {
		if c > 0 {
			in[k]++
		}
	}
	if w.Coverage.short() {
		b.Short++
	}
	b.Views += int64(w.Coverage.Views)
	b.Operations += int64(w.Coverage.Returns)
	b.Accesses += int64(w.Coverage.Accesses)
	b.Virtual += w.Took.Seconds()
	b.Deepest = max(b.Deepest, w.Ranks)
	ends[w.End] = struct{}{}
	if len(w.Violations) > 0 {
		b.Violations += len(w.Violations)
		b.SeedsFailed = append(b.SeedsFailed, w.Seed)
	}
	if f != nil {
		b.Failed = append(b.Failed, f)
	}
}

// shrunk is the largest number of failures that one batch shrinks.
const shrunk = 20

// failure describes a failed schedule, after shrinking it if shrink is set.
func (r *Runner) failure(ctx context.Context, w *Result, o Options, shrink bool) *Failure {
	least := w
	if shrink {
		least, o = r.Shrink(ctx, w.Seed, o)
	}
	f := &Failure{Seed: w.Seed, Ranks: w.Ranks, Faults: least.Faults, Without: o.Without}
	for _, v := range least.Violations {
		f.Violations = append(f.Violations, v.String())
	}
	return f
}
