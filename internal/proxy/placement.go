package proxy

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

const (
	// After so many failed requests in a row, an engine that passes its health checks is avoided for a while.
	maxStrikes  = 3
	suspectTime = 10 * time.Second
)

// placement is an admitted attempt. prefiller is nil if the decoder does both phases.
type placement struct {
	ticket             *policy.Ticket
	prefiller, decoder *rank
	offered            offered // by the decoder
	continuable        bool    // the decoder is vLLM, or has a plugin
	tolerant           bool    // one of the two pauses after a fault
	replays            bool    // its stream is to be recorded with the plugin
}

// offered is what an engine had said of itself when it got an attempt.
type offered struct {
	model     string
	maxLength int
	store     string
	plugin    bool
	sglang    bool
}

// fits reports whether an engine is of a kind that can continue the call's stream. With the plugin, the engine compares the rest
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

// route asks the scheduler for instances that can serve a call. A new request avoids the engines that have failed it. A stream that
// has begun can wait, so it takes none of them before its next round and their next health check. Unless the placement is nil, the
// caller must finish it.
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
	if (c.answered || c.hasState()) && f.cfg.Protocol != SGLang { // without the plugin, a chat's tokens take the place of its transfer parameters
		splits = splits && c.prompted() == nil && stored == nil &&
			slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role == policy.Prefill && usable(e) })
	}
	if c.api == responsesAPI && f.cfg.Protocol == Mooncake { // vLLM ignores rankHeader there, so a decoder could wait for the wrong rank
		splits = splits && !slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role == policy.Prefill && len(e.ranks) > 1 })
	}
	r.DecodeOnly = !splits && f.cfg.Sources[0].Role != policy.Plain
	if c.api.prompt == nil { // it costs next to nothing, so no objective rejects it
		r.DecodeOnly, r.Begun = true, true
	}
	d, t := f.scheduler.Route(f.now(), &r)
	if t == nil {
		return d, nil
	}
	p := &placement{ticket: t, decoder: f.ranks[t.Decoder]}
	e := p.decoder.engine
	p.continuable, p.replays, p.tolerant = e.vllm || e.replays, f.replays(e, usable), e.tolerant
	p.offered = offered{e.offer.Model(), e.maxLength, e.store, e.replays, e.sglang.Load()}
	e.requests++
	if t.Prefiller != nil && t.Prefiller != t.Decoder {
		p.prefiller = f.ranks[t.Prefiller]
		p.prefiller.engine.requests++
		p.tolerant = p.tolerant || p.prefiller.engine.tolerant
	}
	return d, p
}

// replays reports whether a stream on an engine is to be recorded with the plugin. It is not while only vLLM instances without the plugin
// could take it over. The caller holds the lock.
func (f *fleet) replays(decoder *engine, usable func(*engine) bool) bool {
	other := func(replays bool) bool {
		return slices.ContainsFunc(f.engines, func(e *engine) bool {
			return e != decoder && e.role == decoder.role && e.vllm && e.replays == replays && usable(e)
		})
	}
	return decoder.replays && (!decoder.vllm || other(true) || !other(false))
}

// canRetry reports whether an engine that can decode is ready that has not failed a call, or has passed a health check since then.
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

// allRefuse reports whether a stream has nothing to wait for, because every engine that could decode it has refused, and no source can
// list another one.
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

// prefilled reports the end of a prefill, and of the handover too if decoding is set.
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

// finish ends a placement, which has generated so many tokens or has failed.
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

// recordOutcome counts an attempt's failure against the engine that caused it, or clears the strikes of both if it has succeeded.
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
	if e.strikes++; e.strikes >= maxStrikes {
		e.suspectUntil = time.Now().Add(suspectTime)
	}
	f.publish(e)
	e.checkSoon()
}
