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
	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/load"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// fleet holds the engines and their scheduler. mu guards both, and the state machines of all engines and calls.
type fleet struct {
	cfg       *Config
	transport http.RoundTripper
	metrics   *metrics
	start     time.Time
	life      context.Context // ends when the proxy closes
	tasks     sync.WaitGroup

	mu         sync.Mutex
	scheduler  *policy.Scheduler
	engines    []*engine
	ranks      map[*policy.Instance]*rank
	groups     groups
	quarantine failover.Quarantine // the requests that are refused
	deadly     failover.Quarantine // those that do not get the last instance
	waiters    *failover.Waiters[modelNames]
	turn       int
	offers     []*policy.Offer // scratch

	warnedUnpaired time.Time
}

// engine is an inference server that a source has listed. A run is the time from one of its starts until it dies or restarts; its ranks and
// caches belong to the current run. The fleet's lock guards the fields that change, except the atomic ones.
type engine struct {
	discover.Target
	role  policy.Role
	wake  chan struct{}      // triggers a health check now
	live  *liveness.Instance // its state machine
	group groupKey           // the key of live.Group; zero while it has a group of its own

	listed        int // how many sources list it; at 0, it is removed once its requests have ended
	drain         drainState
	problem       error // why its state is not Working, for the operator
	ranks         []*rank
	identity      []string // identifies the current run: Mooncake's engine ids, or one empty id
	offer         policy.Offer
	maxLength     int         // the model's limit on prompt plus output tokens; 0 if unknown
	vllm          bool        // it is a plain vLLM instance or decoder, whose streams can be continued
	takesProbes   bool        // it answers a plain completion whatever its role, as vLLM does
	replays       bool        // it has the plugin serry-vllm or serry-sglang
	checksState   bool        // its plugin's release can check that its model matches a stream's
	wrapsAll      bool        // its plugin's release wraps answers that are not streamed; see whole.go
	wholeRoutes   wholeRoutes // the same for the engines behind a router
	store         string      // the plugin's name for the KV store that it can load blocks from, or ""
	model         string      // the value of resume.ModelHeader
	inner         int         // the ready decoders behind it, if it is an inner proxy
	unrecorded    moment      // when a router has last answered without the plugin
	featuresOff   []string    // those of its plugin that do not fit the engine
	rust          bool        // it has a front end in Rust, which loads no plugin
	sglang        atomic.Bool // its list of models shows that it is SGLang; read without the lock
	moving        atomic.Bool // its streams should move to other engines; read without the lock
	faultTolerant bool        // it is a rank of a vLLM group that pauses after a fault
	warning       string      // the last warning logged about its recovery
	reports       bool        // it reports its load
	warned        bool        // the proxy has warned that its KV events do not confirm its prompts

	keys       keyring
	refusesKey bool   // it refused all of the proxy's API keys when asked for its models
	lockedOut  bool   // and every request would carry one of those
	guarded    moment // when it last showed that none of its routes lacks a key which the others need

	usedTokens       atomic.Int64 // the latest result of load.SGLangUsed
	counters         load.Counters
	counted, aborted time.Time // when the counters were requested, and when they last showed a new abort
	progressed       moment    // when it last produced a token

	life        context.Context // ends with its current run
	kill        context.CancelCauseFunc
	unsubscribe context.CancelFunc // ends the subscriptions to its ranks' KV events

	published published
	requests  int
	passed    time.Time // the start of its last successful health check
}

// drainState is what an operator has asked of an engine.
type drainState uint8

const (
	serving  drainState = iota
	draining            // it gets no new requests
	moving              // it gets no new requests, and its streams move to other engines
)

func newFleet(cfg *Config, transport http.RoundTripper, m *metrics) *fleet {
	f := &fleet{cfg: cfg, transport: transport, metrics: m, start: time.Now(), scheduler: policy.New(cfg.Policy)}
	f.ranks, f.groups, f.waiters = map[*policy.Instance]*rank{}, groups{}, failover.NewWaiters(f.supply)
	return f
}

// now returns the scheduler's time in seconds. It is called under the lock, so that the scheduler never sees time run backwards.
func (f *fleet) now() float64 { return time.Since(f.start).Seconds() }

// decide runs calls of the state machines under the lock.
func (f *fleet) decide(calls func(now time.Time)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	calls(time.Now())
}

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
	unready := map[discover.Target]bool{}
	targets = slices.Clone(targets)
	for i, t := range targets {
		targets[i].Unready = false // it is the same engine in either state
		unready[targets[i]] = t.Unready
	}
	maps.DeleteFunc(known, func(t discover.Target, e *engine) bool {
		_, listed := unready[t]
		if !listed {
			e.listed--
			f.publish(e)
		}
		return !listed
	})
	for _, t := range targets {
		if e := known[t]; e != nil {
			e.live.Unready = unready[t]
			continue
		}
		i := slices.IndexFunc(f.engines, func(e *engine) bool { return e.Target == t && e.role == role })
		if i < 0 {
			e := &engine{Target: t, role: role, offer: policy.Offer{Role: role}, wake: make(chan struct{}, 1), problem: errUnchecked}
			e.live = liveness.New(liveness.Limits{Stall: f.cfg.StallTimeout, Check: f.cfg.ProbeTimeout})
			e.live.Router = f.cfg.Router
			i, f.engines = len(f.engines), append(f.engines, e)
			f.tasks.Go(func() { f.watch(ctx, e) })
		}
		known[t] = f.engines[i]
		known[t].listed++
		known[t].live.Unready = unready[t]
		f.publish(known[t])
	}
}

// checkSoon triggers a health check without waiting for it.
func (e *engine) checkSoon() {
	select {
	case e.wake <- struct{}{}:
	default:
	}
}

func (e *engine) ready() bool { return e.live.Ready() && !e.lockedOut }

// paused reports whether requests should wait for the engine.
func (e *engine) paused() bool {
	return e.live.State() == liveness.Paused && e.drain == serving && !e.lockedOut
}

// answers reports whether the engine takes the requests that do not run its model.
func (e *engine) answers() bool { return e.ready() || e.paused() && !e.live.Faulted() }

// anyPaused reports whether an engine is paused, in which case a request that finds no instance may wait for it.
func (f *fleet) anyPaused() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.ContainsFunc(f.engines, (*engine).paused)
}

// publish tells the scheduler and the waiting calls the engine's state.
func (f *fleet) publish(e *engine) {
	now := time.Now()
	e.offer.Leaving = e.listed == 0 || e.drain != serving
	e.live.Leaving, e.live.Unlisted = e.offer.Leaving, e.listed == 0
	e.moving.Store(e.drain == moving || e.listed == 0 && f.cfg.MoveUnlisted)
	for _, r := range e.ranks {
		r.instance.Ready, r.instance.Suspect = e.answers(), e.live.Suspect(now, r.accountable().Rank)
	}
	f.tellWaiters(now, e)
}

// drain sets the state of the engines at a URL.
func (f *fleet) drain(url string, state drainState) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range f.engines {
		if e.URL == url {
			e.drain = state
			f.publish(e)
		}
	}
}

func (f *fleet) ready() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.scheduler.Ready()
}

// unavailableReason returns a message that names the role for which no instance is ready.
func (f *fleet) unavailableReason() string {
	ready := f.healthy()
	for _, s := range f.cfg.Sources {
		if !slices.ContainsFunc(ready, func(e *engine) bool { return e.role == s.Role }) {
			return "every " + either(f.cfg.Router, "router", string(s.Role)+" instance") + " is down or drained"
		}
	}
	return "no instance is ready"
}

// healthy returns the engines that take requests.
func (f *fleet) healthy() []*engine {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.engines), func(e *engine) bool { return !e.answers() })
}

// byOffer returns the engines that take requests, grouped by their lists of models and adapters.
// In each group, those that are most likely to answer come first.
func (f *fleet) byOffer(ownKey bool) (groups [][]*engine) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range f.engines {
		i := slices.IndexFunc(groups, func(g []*engine) bool {
			return slices.Equal(g[0].offer.Models, e.offer.Models) && slices.Equal(g[0].offer.Adapters, e.offer.Adapters)
		})
		if usable := e.answers() && e.accepts(ownKey); usable && i < 0 {
			groups = append(groups, []*engine{e})
		} else if usable {
			groups[i] = append(groups[i], e)
		}
	}
	now := time.Now()
	for _, g := range groups {
		slices.SortStableFunc(g, func(a, b *engine) int { return a.doubt(now) - b.doubt(now) })
	}
	return groups
}

// listedName returns the first of names that any engine lists as a model or an adapter, or "". The caller holds the lock.
func (f *fleet) listedName(names modelNames) string {
	for _, name := range names {
		if name != "" && slices.ContainsFunc(f.engines, func(e *engine) bool { return e.offer.Lists(name) }) {
			return name
		}
	}
	return ""
}

// unfit returns the engines that must not get a request for name, which is a result of listedName. The caller holds the lock.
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

// tokenSource holds the facts about the fleet that decide how a prompt is tokenized and hashed.
type tokenSource struct {
	rank    *rank  // the next instance to ask for tokens; nil if none is ready
	model   string // the model that this instance lists
	adapter string // the request's LoRA adapter, if it names one
	fed     bool   // at least one instance publishes KV events
}

func (f *fleet) tokenSource(names modelNames, ownKey bool) (s tokenSource) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.turn++
	name := f.listedName(names)
	now, unfit, listed := time.Now(), f.unfit(name), false
	for i := range f.engines {
		e := f.engines[(f.turn+i)%len(f.engines)]
		if usable := e.answers() && e.accepts(ownKey); !usable || len(e.ranks) == 0 || slices.Contains(unfit, e) {
			continue
		}
		s.fed = s.fed || e.Events != 0 && e.role != policy.Decode
		lists := e.offer.Lists(name) // an engine that does not list the name may answer 404
		safer := s.rank != nil && lists == listed && e.doubt(now) < s.rank.engine.doubt(now)
		if s.rank == nil || lists && !listed || safer {
			s.rank, s.model, listed = e.ranks[0], e.offer.Model(), lists
		}
		if slices.Contains(e.offer.Adapters, name) {
			s.adapter = name
		}
	}
	return s
}
