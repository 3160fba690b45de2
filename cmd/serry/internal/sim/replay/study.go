package replay

import (
	"cmp"
	"context"
	"math"
	"runtime"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Part is an experiment of a study.
type Part string

// The parts.
const (
	Policies Part = "policies" // one run for each routing
	Split    Part = "split"    // the first routing policy, on each division of the instances into prefillers and decoders
	Speed    Part = "speed"    // the highest speed of each routing
	Cache    Part = "cache"    // the hit rate of one LRU cache, by capacity
)

// Parts lists all parts.
var Parts = []Part{Policies, Split, Speed, Cache}

const (
	// Attainment is the share of requests that must meet the objectives at the highest speed.
	Attainment = 0.99

	// The search for the highest speed covers this range, to this precision.
	slowest, fastest, precision = 1.0 / 64, 1024.0, 1.002

	maxSplits = 31
)

// capacities are those of the paper's Figure 9, in tokens.
var capacities = []int{1e4, 1e5, 1e6, 2e6, 4e6, 5e6, 8e6, 1e7, 5e7, 1e8}

// HitRate is one point of the curve that the part Cache measures.
type HitRate struct {
	Tokens int     `json:"capacity_tokens"`
	Rate   float64 `json:"hit_rate"`
}

// Study is the results of some parts.
type Study struct {
	Simulated bool      `json:"simulated"` // always true
	Requests  int       `json:"requests"`
	Duration  float64   `json:"trace_duration_s"` // from the first request to the last, as recorded
	ReadAs    string    `json:"trace_read_as,omitempty"`
	Policies  []Result  `json:"policies,omitempty"`
	Splits    []Result  `json:"splits,omitempty"`
	BestSplit *Result   `json:"best_split,omitempty"`
	Speeds    []Result  `json:"highest_speeds,omitempty"` // Speed is 0 if even the lowest speed misses the objectives
	Cache     []HitRate `json:"cache,omitempty"`

	cfg Config
}

// Examine runs parts of a study on all cores. It calls progress, from one goroutine at a time, after each experiment.
func Examine(ctx context.Context, trace *Trace, cfg Config, routings []policy.Routing, parts []Part, progress func(done, of int)) (*Study, error) {
	s := &Study{Simulated: true, Requests: len(trace.Requests), ReadAs: trace.Understood, cfg: cfg}
	if s.Requests > 0 {
		s.Duration = trace.Requests[s.Requests-1].At
	}
	var jobs []func() error
	each := func(part Part, results *[]Result, n int, run func(i int, cfg Config) (Result, error)) {
		if !slices.Contains(parts, part) {
			return
		}
		*results = make([]Result, n)
		for i := range n {
			jobs = append(jobs, func() (err error) {
				(*results)[i], err = run(i, cfg)
				return err
			})
		}
	}
	each(Speed, &s.Speeds, len(routings), func(i int, cfg Config) (Result, error) {
		cfg.Policy.Routing = routings[i]
		return highestSpeed(ctx, trace, cfg)
	})
	each(Policies, &s.Policies, len(routings), func(i int, cfg Config) (Result, error) {
		cfg.Policy.Routing = routings[i]
		return Run(ctx, trace, cfg)
	})
	instances := cfg.Prefillers + cfg.Decoders
	splits := min(instances-1, maxSplits)
	each(Split, &s.Splits, splits, func(i int, cfg Config) (Result, error) {
		cfg.Policy.Routing, cfg.Prefillers = routings[0], (i+1)*instances/(splits+1)
		cfg.Decoders = instances - cfg.Prefillers
		return Run(ctx, trace, cfg)
	})
	if slices.Contains(parts, Cache) {
		s.Cache = make([]HitRate, len(capacities))
		for i, tokens := range capacities {
			jobs = append(jobs, func() error {
				s.Cache[i] = HitRate{tokens, hitRate(trace, tokens)}
				return nil
			})
		}
	}
	if err := runAll(ctx, jobs, progress); err != nil {
		return nil, err
	}
	if len(s.Splits) > 0 {
		best := slices.MaxFunc(s.Splits, func(a, b Result) int {
			return cmp.Or(cmp.Compare(a.Effective, b.Effective), cmp.Compare(b.strain(&cfg.Policy), a.strain(&cfg.Policy)))
		})
		s.BestSplit = &best
	}
	return s, nil
}

// strain is how close the 99th percentiles come to their objectives.
func (r *Result) strain(p *policy.Config) float64 {
	d := Defaults().Policy
	return max(r.TTFT.P99/cmp.Or(p.TTFT, d.TTFT), r.TBT.P99/cmp.Or(p.TBT, d.TBT))
}

func runAll(ctx context.Context, jobs []func() error, progress func(done, of int)) error {
	var group errgroup.Group
	var mu sync.Mutex
	group.SetLimit(runtime.GOMAXPROCS(0))
	done := 0
	for _, job := range jobs {
		group.Go(func() error {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			err := job()
			mu.Lock()
			defer mu.Unlock()
			done++
			progress(done, len(jobs))
			return err
		})
	}
	return group.Wait()
}

// highestSpeed doubles or halves the speed until the attainment changes sides, and then bisects.
func highestSpeed(ctx context.Context, trace *Trace, cfg Config) (Result, error) {
	best, missed := Result{Routing: cfg.Policy.Routing}, math.Inf(1)
	for cfg.Speed = 1; slowest <= cfg.Speed && cfg.Speed <= fastest && missed > best.Speed*precision; {
		r, err := Run(ctx, trace, cfg)
		if err != nil {
			return best, err
		}
		if r.Effective >= Attainment {
			best = r
		} else {
			missed = cfg.Speed
		}
		switch {
		case best.Speed == 0:
			cfg.Speed /= 2
		case math.IsInf(missed, 1):
			cfg.Speed *= 2
		default:
			cfg.Speed = math.Sqrt(best.Speed * missed)
		}
	}
	return best, nil
}

func hitRate(trace *Trace, tokens int) float64 {
	cache, hits, blocks := prefix.NewLRU(tokens/trace.Block), 0, 0
	for _, r := range trace.Requests {
		hits, blocks = hits+cache.Match(r.Keys), blocks+len(r.Keys)
		cache.Use(r.Keys)
	}
	return float64(hits) / float64(max(blocks, 1))
}
