package proxy

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// placement is the instances that the scheduler has assigned to one attempt. prefiller is nil if the decoder does both phases.
type placement struct {
	ticket             *policy.Ticket
	decision           policy.Decision
	tracked            *failover.Attempt
	prefiller, decoder *rank
	offered            offered // the decoder's properties when it was chosen
	continuable        bool    // the decoder is vLLM, or has a plugin
	faultTolerant      bool    // the prefiller or the decoder pauses after a fault
	replays            bool    // the stream is to be recorded with the plugin
	wrappable          bool    // an answer that is not streamed can be recorded too
}

// offered is a snapshot of what an engine had reported about itself when it was given an attempt.
type offered struct {
	engine    *engine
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
	needsWrapping := c.outerWhole || c.holdsBack()
	mustWrap := !e.live.Router && (e.role != policy.Prefill || c.proxy.cfg.Protocol == SGLang)
	switch {
	case needsWrapping && mustWrap && !e.wrapsAll:
		return false
	case e.role == policy.Prefill:
		return e.checksState || !c.hasState()
	case c.answered() && e.sglang.Load() != c.origin.sglang:
		return false
	case c.replayed():
		return e.replays
	case s == nil || !c.answered():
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
	ownKey := f.cfg.usesOwnKey(c.http.Header)
	for _, e := range f.engines {
		lacksResponse := c.holder != nil && e != c.holder && e.role == c.holder.role
		if unfit := lacksResponse || !c.fits(e) || !e.accepts(ownKey); unfit || c.refusedBy(e) || c.drill.excludes(c, e) {
			engines = append(engines, e)
		}
	}
	return engines
}

// refusedBy reports whether an engine's current run has refused the call's stream. The caller holds the lock.
func (c *call) refusedBy(e *engine) bool { return c.course.Refuser(e.live) }

// spared returns the engines that a call must leave alone for now, because it may have crashed two others. The caller
// holds the lock.
func (f *fleet) spared(c *call) (engines []*engine) {
	if !c.course.Cautious(true) {
		return nil
	}
	unfit := f.unfit(f.listedName(c.request.names))
	var others []*liveness.Instance
	for _, e := range f.engines {
		others = others[:0]
		for _, other := range f.engines {
			replaces := other.role == e.role && other.ready() && !slices.Contains(unfit, other)
			if replaces && !e.failsWith(other) {
				others = append(others, other.live)
			}
		}
		if e.ready() && c.course.Spares(e.live, e.role == policy.Prefill, others) {
			engines = append(engines, e)
		}
	}
	return engines
}

// lacksSpare reports whether a call must spare an engine that has no other one beside it, not even a dead one. The caller
// holds the lock.
func (f *fleet) lacksSpare(c *call) bool {
	return c.course.Cautious(false) && slices.ContainsFunc(f.spared(c), func(e *engine) bool {
		return !slices.ContainsFunc(f.engines, func(other *engine) bool { return other.role == e.role && !e.failsWith(other) })
	})
}

// restrict tells the scheduler which ranks a call may use and prefers, and returns the engines that have such ranks. If only is set,
// the call may use only its ranks. The caller holds the lock.
func (f *fleet) restrict(r *policy.Request, c *call, only *placement) (usable []*engine) {
	now, excluded := time.Now(), f.excluded(c)
	// After a second crash, it matters more to part from the other suspects than to load the stream's blocks.
	loads := c.answered() && c.origin.store != "" && (c.course.Crashes() < 2 || f.cfg.MaxCrashes == 0)
	excluded = append(excluded, f.spared(c)...)
	for _, e := range f.engines {
		serves := (e.ready() || c.api.prompt == nil) && !slices.Contains(excluded, e)
		for _, rank := range e.ranks {
			stance := c.course.Stance(now, rank.target())
			elsewhere := only != nil && rank != only.decoder && rank != only.prefiller
			if !serves || elsewhere || stance >= failover.Barred {
				r.Exclude = append(r.Exclude, rank.instance)
				continue
			}
			usable = append(usable, e)
			if loads && e.store == c.origin.store && e.role != policy.Prefill {
				r.Stored = append(r.Stored, rank.instance)
			}
			if doubt := (policy.Doubt{Level: int(stance), Crowd: c.course.Crowd(e.live)}); doubt != (policy.Doubt{}) {
				r.Doubt(rank.instance, doubt)
			}
		}
	}
	return usable
}

// route asks the scheduler for the instances of a call's next attempt. For a switch, warm is the placement of its warm-up. If the
// placement is nil, the decision is a refusal. Otherwise the caller must pass the placement to finish. The caller holds the lock.
func (f *fleet) route(c *call, purpose failover.Purpose, warm *placement) (*placement, policy.Decision) {
	r, splits := c.description, f.cfg.Protocol.splits(c.request)
	if c.answered() {
		tokens := c.stream.Tokens()
		r.Begun, r.Tokens, r.MaxOutput = true, r.Tokens+tokens, max(r.MaxOutput-tokens, 0)
	}
	usable := f.restrict(&r, c, warm)
	// A continuation without the plugin cannot be split, because a chat's tokens are sent in place of the transfer parameters. Nor is a
	// continuation split if a decoder has its blocks or can load them from the store, or if no prefiller is usable.
	if (c.answered() || c.hasState()) && f.cfg.Protocol != SGLang {
		needsPrefill := c.prompted() == nil && r.Stored == nil && warm == nil
		splits = splits && needsPrefill && slices.ContainsFunc(usable, func(e *engine) bool { return e.role == policy.Prefill })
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
	if d.Unpaired && time.Since(f.warnedUnpaired) > time.Minute {
		f.warnedUnpaired = time.Now()
		f.cfg.Log.Warn("requests wait, because prefillers and decoders have different versions of the weights; GET /instances shows them")
	}
	if t == nil {
		return nil, d
	}
	if c.api.prompt != nil && !f.cfg.Router {
		c.metrics.routed(r.Tokens, &d)
	}
	p := &placement{ticket: t, decision: d, decoder: f.ranks[t.Decoder]}
	e := p.decoder.engine
	p.continuable, p.replays, p.faultTolerant = e.vllm || e.replays, replays(e, usable), e.faultTolerant
	p.offered = offered{e, e.offer.Model(), e.maxLength, e.store, e.replays, e.sglang.Load()}
	e.requests++
	var prefiller *liveness.Instance
	if t.Prefiller != nil && t.Prefiller != t.Decoder {
		p.prefiller = f.ranks[t.Prefiller]
		p.prefiller.engine.requests++
		p.faultTolerant = p.faultTolerant || p.prefiller.engine.faultTolerant
		prefiller = p.prefiller.engine.live
	}
	p.wrappable = p.canWrap(c.api, f.cfg.Protocol)
	p.tracked = c.course.Send(time.Now(), purpose, e.live, prefiller)
	p.tracked.Joint = f.cfg.Protocol == SGLang
	return p, d
}

// replays reports whether a stream on the decoder should be recorded with the plugin. It returns false if only vLLM instances without the
// plugin could take the stream over. The caller holds the lock.
func replays(decoder *engine, usable []*engine) bool {
	other := func(replays bool) bool {
		return slices.ContainsFunc(usable, func(e *engine) bool {
			peer := e != decoder && e.role == decoder.role
			return peer && e.vllm && e.replays == replays
		})
	}
	return decoder.replays && (!decoder.vllm || other(true) || !other(false))
}

// hasFitting reports whether a ready engine could decode the call.
func (f *fleet) hasFitting(c *call) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.anyFits(c)
}

// anyFits is hasFitting for a caller that holds the lock.
func (f *fleet) anyFits(c *call) bool {
	excluded := f.excluded(c)
	return slices.ContainsFunc(f.engines, func(e *engine) bool { return e.ready() && e.role != policy.Prefill && !slices.Contains(excluded, e) })
}

// prospect returns what a call that has found no instance can hope for. The caller holds the lock.
func (f *fleet) prospect(c *call, d policy.Decision) failover.Prospect {
	dynamic := slices.ContainsFunc(f.cfg.Sources, func(s Source) bool {
		_, fixed := s.Source.(discover.Target)
		return !fixed
	})
	excluded := f.excluded(c)
	switch {
	case c.drill != nil && !f.anyFits(c), !dynamic && f.lacksSpare(c):
		return failover.Hopeless
	case d.Unpaired, slices.ContainsFunc(f.engines, func(e *engine) bool { return e.paused() && !slices.Contains(excluded, e) }):
		return failover.Resuming
	case dynamic || slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role != policy.Prefill && !c.refusedBy(e) }):
		return failover.Unknown
	}
	return failover.Hopeless
}

// prefilled tells the scheduler that a prefill has ended and, if decoding is set, that the decoder has begun to generate tokens.
func (f *fleet) prefilled(p *placement, measured, decoding bool) (policy.Refusal, float64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.now()
	p.tracked.Prefilled()
	refusal, wait := f.scheduler.Prefilled(now, p.ticket, measured)
	if decoding {
		f.scheduler.Decoding(now, p.ticket)
	}
	return refusal, wait
}

// finish releases a placement. output is the number of tokens generated, and failed is nil if the attempt succeeded.
func (f *fleet) finish(c *call, p *placement, output int, failed *failure) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if failed == nil {
		f.scheduler.Prefilled(f.now(), p.ticket, false)
		f.succeeded(c, p, time.Now())
	}
	f.scheduler.Finish(f.now(), p.ticket, output)
	p.tracked.Close()
	for _, r := range []*rank{p.prefiller, p.decoder} {
		if r == nil {
			continue
		}
		r.engine.requests--
		if failed == nil {
			r.engine.live.Served()
		}
	}
}

// succeeded tells a call's state machine that a placement has served it. The caller holds the lock.
func (f *fleet) succeeded(c *call, p *placement, now time.Time) {
	decoder := p.decoder.accountable()
	prefiller := decoder
	if p.prefiller != nil {
		prefiller = p.prefiller.accountable()
	}
	if struck := c.course.Succeeded(now, decoder, prefiller); struck {
		for _, e := range f.engines {
			f.publish(e)
		}
	}
}

// failed passes an attempt's failure to a method of its call's state machine, and has the engines checked for a verdict.
func (f *fleet) failed(a *attempt, cause *failure, course *failover.Request, record recordFailure) {
	d := a.describeFailure(cause)
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	known := d.Cause == failover.Overloaded && d.Targets[0].Instance.Full(now)
	record(course, now, a.tracked, d)
	if known && f.cfg.ProbeInterval <= liveness.FullTime { // the next regular check is soon enough
		return
	}
	cautious := course.Cautious(true) // its next attempt waits until instances have passed a check
	for _, e := range f.engines {
		if involved := e == a.decoder.engine || a.prefiller != nil && e == a.prefiller.engine; involved || cautious {
			f.publish(e)
			e.checkSoon()
		}
	}
}

// recordFailure is failover.Request.Fail or Stay.
type recordFailure func(*failover.Request, time.Time, *failover.Attempt, failover.Failure)
