package bench

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// ProxyConfig holds the flags of serry bench proxy.
type ProxyConfig struct {
	Parts    []string
	Trace    string
	Requests int // the number of requests in the generated trace
	Streams  int
	Rounds   int
	Turn     time.Duration
	Router   string // a Python with sglang-router
}

var proxyParts = []string{"index", "replay", "http", "replicas"}

func (c *command) proxy() *cobra.Command {
	cfg := ProxyConfig{Parts: proxyParts[:3], Requests: 12000, Streams: 256, Rounds: 3, Turn: 5 * time.Second, Router: "build/sglang-router/bin/python"}
	cmd := c.sub("proxy", "Time serry proxy beside sglang-router, its prefix index and its simulator", `Time the parts of the conductor.

  index   hashing a prompt of 128k tokens and matching it against 8 full caches of 3M tokens.
  replay  serry sim replay with the default policy, without reading the file.
  http    streams from mock engines, 2 prefillers and 2 decoders with SGLang's protocol: directly, through serry proxy and
          through sglang-router. First the streams start at random times and have 64 tokens, 30 ms apart; the latency of
          the first runs from the request, and that of the others from their sending.
          Then the streams have 8 tokens without pauses, for requests per second. The clients and engines
          share this host.
  replicas  the hit rate of 8 mock engines with KV events and load metrics, behind one proxy and then behind two, of which
          each request takes a random one. The engines have the simulator's caches and prefill times. The trace's blocks
          shrink to 16 tokens, and it runs 50 times faster, as do the health checks. It is not a default part.

"make bench-proxy" installs sglang-router. If it is missing, that is reported and skipped.`,
		func(ctx context.Context) ([]*Result, error) { return single(Proxy(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.StringSliceVar(&cfg.Parts, "parts", cfg.Parts, "comma-separated parts to run")
	f.StringVar(&cfg.Trace, "trace", "", "trace for the parts replay and replicas (default: generated conversations)")
	f.IntVar(&cfg.Requests, "requests", cfg.Requests, "requests in the generated trace")
	f.IntVar(&cfg.Streams, "streams", cfg.Streams, "concurrent streams")
	f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of times to run each case")
	f.DurationVar(&cfg.Turn, "turn", cfg.Turn, "duration of each run in the part http")
	f.StringVar(&cfg.Router, "router", cfg.Router, "a Python with sglang-router")
	return cmd
}

// Proxy runs the parts that cfg names.
func Proxy(ctx context.Context, o Options, cfg ProxyConfig) (*Result, error) {
	var bad checks
	bad.that(len(cfg.Parts) > 0 && !slices.ContainsFunc(cfg.Parts, func(p string) bool { return !slices.Contains(proxyParts, p) }),
		"parts", strings.Join(cfg.Parts, ","), "some of %s", strings.Join(proxyParts, ", "))
	bad.number("requests", cfg.Requests, 1, 100_000)
	bad.number("streams", cfg.Streams, 1, 4096)
	bad.number("rounds", cfg.Rounds, 1, 100)
	bad.that(0 < cfg.Turn && cfg.Turn <= time.Minute, "turn", cfg.Turn, "a duration up to 1m")
	if err := bad.err(); err != nil {
		return nil, err
	}
	r := newResult("proxy", cfg, "%d streams, %d rounds", cfg.Streams, cfg.Rounds)
	for i, run := range []func(context.Context, Options, ProxyConfig, *Result) error{proxyIndex, proxyReplay, proxyHTTP, proxyReplicas} {
		if !slices.Contains(cfg.Parts, proxyParts[i]) {
			continue
		}
		if o.Progress != nil {
			fmt.Fprintf(o.Progress, "proxy: measuring %s ...\n", proxyParts[i])
		}
		if err := run(ctx, o, cfg, r); err != nil {
			return nil, fmt.Errorf("bench: proxy, part %s: %w", proxyParts[i], err)
		}
	}
	r.noteThrottling()
	return r, nil
}

// proxyIndex times prefix lookups in 8 indexes, which it fills through events. Instance i matches the first (i+1)/8 of each prompt.
func proxyIndex(_ context.Context, _ Options, cfg ProxyConfig, r *Result) error {
	const instances, length, capacity = 8, 128 << 10, 3_000_000
	random := rand.New(rand.NewPCG(1, 2))
	prompts := make([][]int32, capacity/length+1)
	for i := range prompts {
		prompts[i] = make([]int32, length)
		for j := range length {
			prompts[i][j] = random.Int32N(128_000)
		}
	}
	indexes := make([]*prefix.Index, instances)
	for i := range indexes {
		indexes[i] = prefix.NewIndex(0)
		indexes[i].Reset(true)
		for _, prompt := range prompts {
			e := prefix.Event{Kind: prefix.Stored, Medium: prefix.Device, BlockSize: prefix.Block, Tokens: slices.Clone(prompt), Hashes: make([]uint64, length/prefix.Block)}
			if i+1 < instances {
				e.Tokens[(i+1)*length/instances]++
			}
			for j := range e.Hashes {
				e.Hashes[j] = random.Uint64()
			}
			indexes[i].Apply(&e)
		}
	}
	whole, matching := newTimes(), newTimes()
	var p prefix.Prompt
	tokens := make([]int32, length)
	for n := range 1000 * cfg.Rounds {
		copy(tokens, prompts[n%len(prompts)]) // puts them into the cache, as if a tokenizer had just written them
		begin := time.Now()
		p = prefix.Hash(prefix.Root("", ""), tokens, p.Keys)
		hashed := time.Now()
		for i, x := range indexes {
			if held, _ := x.Match(0, p.Keys); held*prefix.Block != (i+1)*length/instances {
				r.violate("instance %d matched %d blocks", i, held)
				return nil
			}
		}
		whole.add(int64(time.Since(begin)))
		matching.add(int64(time.Since(hashed)))
	}
	row := whole.summary("index: hash and match 128k tokens")
	r.Rows = append(r.Rows, row, matching.summary("index: match alone"))
	r.figure("index lookup, p50", row.P50)
	return nil
}

// conversations generates a trace at the rate of Mooncake's conversation trace, in which half of the requests continue a recent one.
func conversations(n int) *replay.Trace {
	t, random, next := &replay.Trace{Block: 512}, rand.New(rand.NewPCG(1, 2)), prefix.Key(1)
	for i := range n {
		keys := []prefix.Key{0}
		if i > 0 && random.IntN(2) == 0 {
			earlier := t.Requests[i-1-random.IntN(min(i, 1000))].Keys
			keys = slices.Clone(earlier[:min(len(earlier), 100)])
		}
		for range min(int(12*random.ExpFloat64()), 100) {
			keys, next = append(keys, next), next+1
		}
		t.Requests = append(t.Requests, replay.Request{At: float64(i) / 3.4, Input: len(keys)*t.Block + 100, Output: 1 + random.IntN(700), Keys: keys})
	}
	return t
}

// repeated returns the trace t repeated several times in a row, each time with different prompts.
func repeated(t *replay.Trace, times int) *replay.Trace {
	all, span := &replay.Trace{Block: t.Block}, t.Requests[len(t.Requests)-1].At+1
	for i := range times {
		for _, r := range t.Requests {
			r.At, r.Keys = r.At+float64(i)*span, slices.Clone(r.Keys)
			for j := range r.Keys {
				r.Keys[j] += prefix.Key(i) << 40
			}
			all.Requests = append(all.Requests, r)
		}
	}
	return all
}

func (cfg ProxyConfig) trace() (*replay.Trace, error) {
	if cfg.Trace == "" {
		return conversations(cfg.Requests), nil
	}
	f, err := os.Open(cfg.Trace)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	trace, err := replay.Read(f, 512)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", cfg.Trace, err)
	}
	return trace, nil
}

func proxyReplay(ctx context.Context, _ Options, cfg ProxyConfig, r *Result) error {
	trace, err := cfg.trace()
	if err != nil {
		return err
	}
	for _, t := range []*replay.Trace{trace, repeated(trace, 10)} {
		took := newTimes()
		for range cfg.Rounds {
			begin := time.Now()
			if _, err := replay.Run(ctx, t, replay.Defaults()); err != nil {
				return err
			}
			took.add(int64(time.Since(begin)))
		}
		r.Rows = append(r.Rows, took.summary(fmt.Sprintf("replay: %d requests, policy %s", len(t.Requests), policy.Conductor)))
	}
	once, tenfold := r.Rows[len(r.Rows)-2].P50, r.Rows[len(r.Rows)-1].P50
	r.figure("replay, p50", once)
	r.figure("replay of ten times as many, p50", tenfold)
	return nil
}
