package policy

import (
	"slices"

	"github.com/serry-project/serry/internal/proxy/cost"
)

// PrefillOption is what a request would cost on one instance.
type PrefillOption struct {
	Instance string  `json:"instance"`
	Cached   int     `json:"cached_tokens"`
	Fetched  int     `json:"fetched_tokens"`
	From     string  `json:"fetched_from,omitempty"`
	Queue    float64 `json:"queue_s"`
	Transfer float64 `json:"transfer_s"`
	Compute  float64 `json:"prefill_s"`
	Handover float64 `json:"handover_s"`
	TTFT     float64 `json:"ttft_s"`
	Score    float64 `json:"score"` // the lowest score wins

	instance, source *Instance
}

// reusable returns how many of a request's tokens the given number of cached blocks saves. An engine always computes the last token of a
// prompt.
func (s *Scheduler) reusable(r *Request, blocks int) int {
	return min(blocks*s.cfg.Block, max(r.Tokens-1, 0))
}

// leastSaving is the minimum fraction of the prefill time that a fully cached prompt is assumed to save. A model fitted to few or noisy
// observations can predict that cached tokens cost more than new ones, which would route each prompt away from the instance that has it.
const leastSaving = 0.01

// computeTime predicts the prefill of a prompt that fetches nothing.
func computeTime(in *Instance, tokens, cached int) float64 {
	uncached := in.PrefillModel.Predict(cost.Prefill(tokens, 0, 0))
	return min(in.PrefillModel.Predict(cost.Prefill(tokens, cached, 0)), uncached*(1-leastSaving*float64(cached)/float64(max(tokens, 1))))
}

func (s *Scheduler) prefillOptions(now float64, r *Request, output float64, trusted bool) []PrefillOption {
	options := make([]PrefillOption, len(s.pool))
	source, best := &s.store, s.stored.Match(r.Prompt.Keys)
	for i, in := range s.pool {
		held, expected := in.Index.Match(now, r.Prompt.Keys)
		if held > best || held == best && in.sendingUntil < source.sendingUntil {
			source, best = in, held
		}
		options[i] = PrefillOption{Instance: in.Name, instance: in, Cached: s.reusable(r, expected), Queue: in.Backlog(now)}
	}
	if s.cfg.StoreTokens > 0 || s.Store != nil {
		source, best = &s.store, s.fetchable(now, r.Prompt, best)
	}
	for i := range options {
		o := &options[i]
		in := o.instance
		o.Compute = computeTime(in, r.Tokens, o.Cached)
		if slices.Contains(r.Stored, in) {
			o.Fetched, o.From = max(r.Tokens-1-o.Cached, 0), s.store.Name
			o.Compute = in.PrefillModel.Predict(cost.Prefill(r.Tokens, o.Cached+o.Fetched, o.Fetched))
		} else if s.cfg.Fetch && trusted {
			s.considerFetch(now, r, o, source, s.reusable(r, best))
		}
		if in.Role == Prefill {
			o.Handover = s.handover.Predict(cost.Handover(r.Tokens))
		}
		o.TTFT = o.Queue + o.Transfer + o.Compute + o.Handover
		if !trusted || s.cfg.Routing == LeastLoad {
			o.Score = float64(in.queue.tokens + in.queue.others.tokens + in.batch.tokens + in.batch.others.tokens)
			continue
		}
		o.Score = o.TTFT
		if s.cfg.Routing == Conductor {
			o.Score = s.score(o)
		}
		if in.Role == Plain { // the prefill stalls the running requests, and they slow this one down
			o.Score += o.Compute*float64(in.batch.size+in.batch.others.requests) + output*in.StepModel.Predict(in.batch.step(in.batch.size+1, in.batch.tokens+r.Tokens))
		}
	}
	return options
}

// score returns an option's TTFT with its own transfer and compute time counted twice, because the requests queued behind it wait for that
// work too. An option that misses the objective scores worse than all that meet it.
func (s *Scheduler) score(o *PrefillOption) float64 {
	if s.cfg.TTFT > 0 && o.TTFT > s.cfg.TTFT {
		return o.TTFT + s.cfg.TTFT
	}
	return o.TTFT + o.Transfer + o.Compute
}

// considerFetch changes an option so that it fetches the rest of the longest prefix, if the routing wants that. The instance
// keeps what it fetches, so a prefix that is in demand gains replicas.
func (s *Scheduler) considerFetch(now float64, r *Request, o *PrefillOption, source *Instance, best int) {
	missing := best - o.Cached
	if missing <= 0 {
		return
	}
	model := &o.instance.PrefillModel
	compute := model.Predict(cost.Prefill(r.Tokens, best, 0))
	transfer := model.Predict(cost.Prefill(r.Tokens, best, missing)) - compute + max(0, source.sendingUntil-now-o.Queue)
	switch s.cfg.Routing {
	case Conductor:
		if transfer+compute >= o.Compute || float64(missing) > s.budget {
			return
		}
	case Paper:
		if float64(best) <= paperThreshold*float64(o.Cached) {
			return
		}
	default:
		return
	}
	o.Fetched, o.From, o.source, o.Transfer, o.Compute = missing, source.Name, source, transfer, compute
}

// checkTTFT refuses a request that would miss the TTFT objective because of other requests, either in the prefiller's queue or waiting for
// the decoder. If there are no such requests, it is admitted even if it misses the objective, since waiting cannot help it.
func (s *Scheduler) checkTTFT(d *Decision) {
	p := &d.Prefill
	if s.cfg.TTFT == 0 || p.TTFT <= s.cfg.TTFT {
		return
	}
	excess := p.TTFT - s.cfg.TTFT
	if slices.ContainsFunc(d.Decode.instance.batch.stays, func(x stay) bool { return x.ticket.phase == handingOver }) {
		d.Refusal, d.RetryAfter = MissesTTFT, min(excess, p.Queue+p.Handover)
	} else if p.instance.Queued()+p.instance.queue.others.requests > 0 {
		d.Refusal, d.RetryAfter = MissesTTFT, min(excess, p.Queue)
	}
}
