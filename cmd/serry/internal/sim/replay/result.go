package replay

import (
	"slices"

	"gonum.org/v1/gonum/stat"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// Times summarizes a latency, in seconds, over the requests that were served.
type Times struct {
	Mean float64 `json:"mean"`
	P50  float64 `json:"p50"`
	P90  float64 `json:"p90"`
	P99  float64 `json:"p99"`

	sorted []float64
}

func summarize(all []float64) Times {
	if len(all) == 0 {
		return Times{}
	}
	slices.Sort(all)
	at := func(p float64) float64 { return stat.Quantile(p, stat.Empirical, all, nil) }
	return Times{stat.Mean(all, nil), at(0.5), at(0.9), at(0.99), all}
}

// Result is the outcome of one run.
type Result struct {
	Routing    policy.Routing `json:"policy"`
	Prefillers int            `json:"prefill_instances"`
	Decoders   int            `json:"decode_instances"`
	Speed      float64        `json:"speed"`
	Requests   int            `json:"requests"`

	Effective    float64 `json:"effective"` // the share of all requests that were served within both objectives
	TTFT         Times   `json:"ttft_s"`
	TBT          Times   `json:"tbt_s"`
	HitRate      float64 `json:"hit_rate"` // the share of complete blocks that were cached
	Prefill      float64 `json:"mean_prefill_s"`
	Fetched      int64   `json:"fetched_tokens"`
	RejectedTTFT int     `json:"rejected_for_ttft"`
	RejectedTBT  int     `json:"rejected_for_tbt"`
	Wasted       float64 `json:"wasted_prefill_s"` // prefill time spent on requests that were then rejected
	Fallbacks    int     `json:"fallbacks"`        // decisions without a trusted cost model
}

// tally collects a Result.
type tally struct {
	Result
	ttft, tbt                   []float64
	met, prefills, blocks, hits int
}

func (t *tally) reject(why policy.Refusal, wasted float64) {
	t.Wasted += wasted
	if why == policy.MissesTBT {
		t.RejectedTBT++
	} else {
		t.RejectedTTFT++
	}
}

func (t *tally) prefill(blocks, hits, fetched int, seconds float64) {
	t.prefills, t.blocks, t.hits = t.prefills+1, t.blocks+blocks, t.hits+hits
	t.Fetched, t.Prefill = t.Fetched+int64(fetched), t.Prefill+seconds
}

func (t *tally) finish(p *policy.Config, ttft, tbt float64) {
	t.ttft = append(t.ttft, ttft)
	if tbt > 0 {
		t.tbt = append(t.tbt, tbt)
	}
	if (p.TTFT == 0 || ttft <= p.TTFT) && (p.TBT == 0 || tbt <= p.TBT) {
		t.met++
	}
}

func (t *tally) result(cfg *Config, requests int) Result {
	r := t.Result
	r.Routing, r.Prefillers, r.Decoders, r.Speed, r.Requests = cfg.Policy.Routing, cfg.Prefillers, cfg.Decoders, cfg.Speed, requests
	r.Effective, r.TTFT, r.TBT = float64(t.met)/float64(requests), summarize(t.ttft), summarize(t.tbt)
	r.HitRate, r.Prefill = float64(t.hits)/float64(max(t.blocks, 1)), t.Prefill/float64(max(t.prefills, 1))
	return r
}
