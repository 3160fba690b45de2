package proxy

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

const (
	// After so many failed requests in a row, an engine that passes its health checks is avoided for a while.
	maxStrikes  = 3
	suspectTime = 10 * time.Second
)

// fleet is the engines and their scheduler. Its lock guards both.
type fleet struct {
	cfg       *Config
	transport http.RoundTripper
	metrics   *metrics
	start     time.Time
	tasks     sync.WaitGroup

	mu        sync.Mutex
	scheduler *policy.Scheduler
	engines   []*engine
	ranks     map[*policy.Instance]*rank
	turn      int
	offers    []*policy.Offer // scratch
}

// engine is a server that a source has listed.
type engine struct {
	discover.Target
	role policy.Role
	wake chan struct{} // asks for a health check now

	listed     int // by so many sources; once 0, it is removed when its requests have ended
	draining   bool
	problem    error // why it is not healthy
	ranks      []*rank
	identity   []string // of its run: Mooncake's engine ids, or one empty id
	offer      policy.Offer
	vllm       bool        // it is a plain vLLM instance or decoder, whose streams can be continued
	replays    bool        // it has the plugin serry-vllm
	sglang     atomic.Bool // its list of models says so; read without the lock
	refusesKey bool        // of the proxy
	reports    bool        // its load
	warned     bool        // that its events do not confirm its prompts

	life        context.Context // of its current run
	kill        context.CancelCauseFunc
	unsubscribe context.CancelFunc // from the events of its ranks

	requests       int
	strikes        int
	struck, passed time.Time // its last failed request, and the start of its last successful health check
	suspectUntil   time.Time
}

func newFleet(cfg *Config, transport http.RoundTripper, m *metrics) *fleet {
	return &fleet{cfg: cfg, transport: transport, metrics: m, start: time.Now(), scheduler: policy.New(cfg.Policy), ranks: map[*policy.Instance]*rank{}}
}

// now is the scheduler's time. It is read under the lock, so that it never runs backwards.
func (f *fleet) now() float64 { return time.Since(f.start).Seconds() }

// follow keeps the engines of a source up to date. While the source fails, they stay as they are.
func (f *fleet) follow(ctx context.Context, source Source) {
	known, reported := map[discover.Target]*engine{}, ""
	for {
		lookup, cancel := context.WithTimeout(ctx, probeTimeout)
		targets, err := source.Targets(lookup)
		cancel()
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			f.update(ctx, source.Role, known, targets)
			if len(targets) == 0 {
				err = errors.New("there are none")
			}
		}
		if err == nil {
			reported = ""
		} else if reported != err.Error() {
			reported = err.Error()
			f.cfg.Log.Warn("cannot find instances", "source", source.String(), "error", err)
		}
		select {
		case <-time.After(2 * f.cfg.ProbeInterval):
		case <-ctx.Done():
			return
		}
	}
}

func (f *fleet) update(ctx context.Context, role policy.Role, known map[discover.Target]*engine, targets []discover.Target) {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(known, func(t discover.Target, e *engine) bool {
		gone := !slices.Contains(targets, t)
		if gone {
			e.listed--
			e.publish()
		}
		return gone
	})
	for _, t := range targets {
		if known[t] != nil {
			continue
		}
		i := slices.IndexFunc(f.engines, func(e *engine) bool { return e.Target == t && e.role == role })
		if i < 0 {
			e := &engine{Target: t, role: role, offer: policy.Offer{Role: role}, wake: make(chan struct{}, 1), problem: errUnchecked}
			i, f.engines = len(f.engines), append(f.engines, e)
			f.tasks.Go(func() { f.watch(ctx, e) })
		}
		known[t] = f.engines[i]
		known[t].listed++
		known[t].publish()
	}
}

func (e *engine) ready() bool { return e.problem == nil && e.listed > 0 && !e.draining }

// publish tells the scheduler the engine's state.
func (e *engine) publish() {
	now := time.Now()
	e.offer.Leaving = e.listed == 0 || e.draining
	for _, r := range e.ranks {
		r.instance.Ready, r.instance.Suspect = e.ready(), now.Before(e.suspectUntil) || now.Before(r.suspectUntil)
	}
}

// drain stops or resumes sending new requests to the engines at a URL. It returns false if there are none.
func (f *fleet) drain(url string, draining bool) (found bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range f.engines {
		if e.URL == url {
			e.draining, found = draining, true
			e.publish()
		}
	}
	return found
}

func (f *fleet) ready() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.scheduler.Ready()
}

// lack says for which role no instance is ready.
func (f *fleet) lack() string {
	ready := f.healthy()
	for _, s := range f.cfg.Sources {
		if !slices.ContainsFunc(ready, func(e *engine) bool { return e.role == s.Role }) {
			return "every " + string(s.Role) + " instance is down or drained"
		}
	}
	return "no instance is ready"
}

// healthy returns the engines that take requests.
func (f *fleet) healthy() []*engine {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.engines), func(e *engine) bool { return !e.ready() })
}

// byOffer returns the engines that take requests, grouped by their lists of models and adapters.
func (f *fleet) byOffer() (groups [][]*engine) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range f.engines {
		i := slices.IndexFunc(groups, func(g []*engine) bool {
			return slices.Equal(g[0].offer.Models, e.offer.Models) && slices.Equal(g[0].offer.Adapters, e.offer.Adapters)
		})
		if e.ready() && i < 0 {
			groups = append(groups, []*engine{e})
		} else if e.ready() {
			groups[i] = append(groups[i], e)
		}
	}
	return groups
}

// listedName returns the first of some names that an engine lists, or "". The caller holds the lock.
func (f *fleet) listedName(names modelNames) string {
	for _, name := range names {
		if name != "" && slices.ContainsFunc(f.engines, func(e *engine) bool { return e.offer.Lists(name) }) {
			return name
		}
	}
	return ""
}

// unfit returns the engines that must not get a request for a listed name. The caller holds the lock.
func (f *fleet) unfit(name string) (engines []*engine) {
	f.offers = f.offers[:0]
	for _, e := range f.engines {
		f.offers = append(f.offers, &e.offer)
	}
	for _, i := range policy.Unfit(f.offers, name) {
		engines = append(engines, f.engines[i])
	}
	return engines
}

// excluded returns the engines that must not get a call. The caller holds the lock.
func (f *fleet) excluded(c *call) []*engine {
	engines := f.unfit(f.listedName(c.request.names))
	for _, e := range f.engines {
		if c.holder != nil && e != c.holder && e.role == c.holder.role || c.replayed() && e.role != policy.Prefill && !e.replays {
			engines = append(engines, e)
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

// tokenSource is what decides how a prompt is tokenized and hashed.
type tokenSource struct {
	rank    *rank  // the next instance to ask, if any is ready
	model   string // which that lists
	adapter string // if the request is for one
	fed     bool   // some instance sends events
}

func (f *fleet) tokenSource(names modelNames) (s tokenSource) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.turn++
	name := f.listedName(names)
	unfit, listed := f.unfit(name), false
	for i := range f.engines {
		e := f.engines[(f.turn+i)%len(f.engines)]
		if !e.ready() || slices.Contains(unfit, e) {
			continue
		}
		s.fed = s.fed || e.Events != 0 && e.role != policy.Decode
		lists := e.offer.Lists(name) // the others may answer 404
		if s.rank == nil || lists && !listed || lists == listed && s.rank.instance.Suspect {
			s.rank, s.model, listed = e.ranks[0], e.offer.Model(), lists
		}
		if slices.Contains(e.offer.Adapters, name) {
			s.adapter = name
		}
	}
	return s
}

// placement is an admitted attempt. prefiller is nil if the decoder does both phases.
type placement struct {
	ticket             *policy.Ticket
	prefiller, decoder *rank
	vllm               bool // the decoder is vLLM
	replays            bool // its stream is to be recorded with the plugin
}

// route asks the scheduler for instances that can serve a call, other than those of the failed engines. Unless the placement
// is nil, the caller must finish it.
func (f *fleet) route(r policy.Request, c *call, failed []*engine) (policy.Decision, *placement) {
	splits := f.cfg.Protocol.splits(c.request)
	f.mu.Lock()
	defer f.mu.Unlock()
	excluded := f.excluded(c)
	usable := func(e *engine) bool { return e.ready() && !slices.Contains(excluded, e) }
	r.Avoid, r.Exclude = instancesOf(failed), instancesOf(excluded)
	if c.answered { // without the plugin, a chat's tokens take the place of its transfer parameters
		splits = splits && c.replayed() && slices.ContainsFunc(f.engines, func(e *engine) bool { return e.role == policy.Prefill && usable(e) })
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
	p.vllm, p.replays = p.decoder.engine.vllm || p.decoder.engine.replays, f.replays(p.decoder.engine, usable)
	p.decoder.engine.requests++
	if t.Prefiller != nil && t.Prefiller != t.Decoder {
		p.prefiller = f.ranks[t.Prefiller]
		p.prefiller.engine.requests++
	}
	return d, p
}

// replays reports whether a stream on an engine is to be recorded with the plugin. It is not while only instances without the plugin
// could take it over. The caller holds the lock.
func (f *fleet) replays(decoder *engine, usable func(*engine) bool) bool {
	other := func(replays bool) bool {
		return slices.ContainsFunc(f.engines, func(e *engine) bool {
			return e != decoder && e.role == decoder.role && e.replays == replays && usable(e)
		})
	}
	return decoder.replays && (other(true) || !other(false))
}

// leaving reports whether an engine is drained or no longer listed.
func (f *fleet) leaving(e *engine) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return e.offer.Leaving
}

// canRetry reports whether an engine that can decode is ready that is not among the failed ones, or has passed a health check since it failed.
// A dead engine stays ready until its checks say otherwise, and would use up a request's retries at once.
func (f *fleet) canRetry(c *call, failed []*engine) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	excluded := f.excluded(c)
	return slices.ContainsFunc(f.engines, func(e *engine) bool {
		return e.ready() && e.role != policy.Prefill && !slices.Contains(excluded, e) && (e.passed.After(e.struck) || !slices.Contains(failed, e))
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
		} else if failed.culprit == e {
			if r.siblings > 1 { // an engine can stay healthy while one of its ranks is dead
				r.suspectUntil = time.Now().Add(suspectTime)
			}
			e.strike()
		}
	}
}

func (e *engine) strike() {
	e.struck = time.Now()
	if e.strikes++; e.strikes >= maxStrikes {
		e.suspectUntil = time.Now().Add(suspectTime)
	}
	e.publish()
	select {
	case e.wake <- struct{}{}:
	default:
	}
}
