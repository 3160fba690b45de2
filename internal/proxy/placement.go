package proxy

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

const (
	// After maxStrikes failed requests in a row, an engine is avoided for suspectTime, even if it passes its health checks.
	maxStrikes  = 3
	suspectTime = 10 * time.Second
)

// placement is the instances that the scheduler has assigned to one attempt. prefiller is nil if the decoder does both phases.
type placement struct {
	ticket             *policy.Ticket
	prefiller, decoder *rank
	offered            offered // the decoder's properties when it was chosen
	continuable        bool    // the decoder is vLLM, or has a plugin
	faultTolerant      bool    // the prefiller or the decoder pauses after a fault
	replays            bool    // the stream is to be recorded with the plugin
}

// offered is a snapshot of what an engine had reported about itself when it was given an attempt.
type offered struct {
	model     string
	maxLength int
	store     string
	plugin    bool
	sglang    bool
}

// fits reports whether an engine is of a kind that can continue the call's stream. An engine with the plugin does the remaining checks
// itself. The caller holds the fleet's lock.
func (c *call) fits(e *engine) bool {
	s := c.prompted()
	switch {
	case e.role == policy.Prefill:
		return e.checksState || !c.hasState()
	case c.answered && e.sglang.Load() != c.origin.sglang:
		return false
	case c.replayed():
		return e.replays
	case s == nil || !c.answered:
		return true
	}
	room := c.origin.maxLength
	if length := s.Length(); length > 0 {
		room = min(room, length)
	}
	model := e.offer.Model()
	return (model == c.origin.model || model == "" || c.origin.model == "") && (e.maxLength == 0 || e.maxLength >= room)
}

// excluded returns the engines that must not get a call, however long it waits. The caller holds the lock.
func (f *fleet) excluded(c *call) []*engine {
	engines := f.unfit(f.listedName(c.request.names))
	for _, e := range f.engines {
		if c.holder != nil && e != c.holder && e.role == c.holder.role || !c.fits(e) {
			engines = append(engines, e)
		}
	}
	for _, s := range c.setbacks {
		if s.refuses() {
			engines = append(engines, s.engine)
		}
	}
	return engines
}

func instancesOf(engines []*engine) (instances []*policy.Instance) {
	for _, e := range engines {
		for _, r := range e.ranks {
			instances = append(instances, r.instance)
		}
	}
	return instances
}

// route asks the scheduler for instances that can serve a call. A new request uses an engine that has failed it only as a last resort. A
// stream that has begun can afford to wait, so it excludes such an engine until its next round of attempts has begun and the engine has
// passed a health check. The caller must pass a non-nil placement to finish.
func (f *fleet) route(r policy.Request, c *call) (policy.Decision, *placement) {
	splits := f.cfg.Protocol.splits(c.request)
	f.mu.Lock()
	defer f.mu.Unlock()
	excluded := f.excluded(c)
	var avoided, stored []*engine
	var failedRanks, barredRanks []*policy.Instance
	for _, s := range c.setbacks {
		switch waits := c.answered && (!s.retried || s.unchecked()); {
		case s.rank != nil:
			failedRanks = append(failedRanks, s.rank.instance)
			if waits {
				barredRanks = append(barredRanks, s.rank.instance)
			}
		case waits:
			excluded = append(excluded, s.engine)
		default:
			avoided = append(avoided, s.engine)
		}
	}
	usable := func(e *engine) bool { return e.ready() && !slices.Contains(excluded, e) }
	for _, e := range f.engines {
		if c.answered && e.store != "" && e.store == c.origin.store && e.role != policy.Prefill && usable(e) {
			stored = append(stored, e)
		}
	}
	r.Avoid, r.Exclude, r.Stored = append(failedRanks, instancesOf(avoided)...), append(barredRanks, instancesOf(excluded)...), instancesOf(stored)
	// A continuation without the plugin cannot be split, because a chat's tokens are sent in place of the transfer parameters. Nor is a
	// continuation split if a decoder can load its blocks from the store, or if no prefiller is usable.
	if (c.answered || c.hasState()) && f.cfg.Protocol != SGLang {
		splits = splits && c.prompted() == nil && stored == nil &&
			slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role == policy.Prefill && usable(e) })
	}
	// vLLM's Responses API ignores rankHeader, so a decoder could wait for the wrong rank of a prefiller that has several.
	if c.api == responsesAPI && f.cfg.Protocol == Mooncake {
		splits = splits && !slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role == policy.Prefill && len(e.ranks) > 1 })
	}
	r.DecodeOnly = !splits && f.cfg.Sources[0].Role != policy.Plain
	if c.api.prompt == nil { // such a request costs next to nothing, so no latency objective rejects it
		r.DecodeOnly, r.Begun = true, true
	}
	d, t := f.scheduler.Route(f.now(), &r)
	if t == nil {
		return d, nil
	}
	p := &placement{ticket: t, decoder: f.ranks[t.Decoder]}
	e := p.decoder.engine
	p.continuable, p.replays, p.faultTolerant = e.vllm || e.replays, f.replays(e, usable), e.faultTolerant
	p.offered = offered{e.offer.Model(), e.maxLength, e.store, e.replays, e.sglang.Load()}
	e.requests++
	if t.Prefiller != nil && t.Prefiller != t.Decoder {
		p.prefiller = f.ranks[t.Prefiller]
		p.prefiller.engine.requests++
		p.faultTolerant = p.faultTolerant || p.prefiller.engine.faultTolerant
	}
	return d, p
}

// replays reports whether a stream on the decoder should be recorded with the plugin. It returns false if only vLLM instances without the
// plugin could take the stream over. The caller holds the lock.
func (f *fleet) replays(decoder *engine, usable func(*engine) bool) bool {
	other := func(replays bool) bool {
		return slices.ContainsFunc(f.engines, func(e *engine) bool {
			return e != decoder && e.role == decoder.role && e.vllm && e.replays == replays && usable(e)
		})
	}
	return decoder.replays && (!decoder.vllm || other(true) || !other(false))
}

// canRetry reports whether a ready engine can decode the call. An engine that has failed the call counts only once it has passed a health
// check since then.
func (f *fleet) canRetry(c *call) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	excluded := f.excluded(c)
	for _, s := range c.setbacks {
		if s.unchecked() && s.rank == nil {
			excluded = append(excluded, s.engine)
		}
	}
	return slices.ContainsFunc(f.engines, func(e *engine) bool { return e.ready() && e.role != policy.Prefill && !slices.Contains(excluded, e) })
}

// allRefuse reports whether a stream has nothing to wait for: every engine that could decode it has refused it, and all sources are fixed,
// so no new engine can appear.
func (f *fleet) allRefuse(c *call) bool {
	for _, source := range f.cfg.Sources {
		if _, fixed := source.Source.(discover.Target); !fixed {
			return false
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return !slices.ContainsFunc(f.engines, func(e *engine) bool {
		return e.role != policy.Prefill && !slices.ContainsFunc(c.setbacks, func(s setback) bool { return s.engine == e && s.refuses() })
	})
}

// prefilled tells the scheduler that a prefill has ended and, if decoding is set, that the decoder has begun to generate tokens.
func (f *fleet) prefilled(p *placement, measured, decoding bool) (policy.Refusal, float64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.now()
	refusal, wait := f.scheduler.Prefilled(now, p.ticket, measured)
	if decoding {
		f.scheduler.Decoding(now, p.ticket)
	}
	return refusal, wait
}

// finish releases a placement. output is the number of tokens generated, and failed is nil if the attempt succeeded.
func (f *fleet) finish(p *placement, output int, failed *failure) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if failed == nil {
		f.scheduler.Prefilled(f.now(), p.ticket, false)
	}
	f.scheduler.Finish(f.now(), p.ticket, output)
	for _, r := range []*rank{p.prefiller, p.decoder} {
		if r != nil {
			r.engine.requests--
		}
	}
}

// recordOutcome counts an attempt's failure as a strike against the engine that caused it. If the attempt succeeded, it clears the strikes
// of the prefiller and the decoder.
func (f *fleet) recordOutcome(p *placement, failed *failure) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, r := range []*rank{p.prefiller, p.decoder} {
		if r == nil {
			continue
		}
		e := r.engine
		if failed == nil {
			e.strikes = 0
		} else if failed.culprit == e && !failed.refusal {
			if r.siblings > 1 { // an engine can stay healthy while one of its ranks is dead
				r.suspectUntil = time.Now().Add(suspectTime)
			}
			f.strike(e)
		}
	}
}

func (f *fleet) strike(e *engine) {
	e.strikes++
	if e.strikes >= maxStrikes {
		e.suspectUntil = time.Now().Add(suspectTime)
	}
	f.publish(e)
	e.checkSoon()
}
