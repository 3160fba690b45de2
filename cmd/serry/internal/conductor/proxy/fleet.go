package proxy

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/discover"
	"github.com/serry-project/serry/cmd/serry/internal/conductor/policy"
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
}

// engine is a server that a source has listed.
type engine struct {
	discover.Target
	role policy.Role
	wake chan struct{} // asks for a health check now

	listed   int // by so many sources; once 0, it is removed when its requests have ended
	draining bool
	problem  error // why it is not healthy
	ranks    []*rank
	identity []string // of the ranks
	adapters []string
	vllm     bool                    // it is a plain vLLM instance, whose streams can be continued
	sglang   atomic.Bool             // its list of models says so; read without the lock
	warned   bool                    // that its events do not confirm its prompts
	kill     context.CancelCauseFunc // ends the life of the ranks

	requests       int
	strikes        int
	struck, passed time.Time // its last failed request, and the start of its last successful health check
	suspectUntil   time.Time
}

// rank is one data-parallel rank of one run of an engine. It is immutable.
type rank struct {
	engine   *engine
	instance *policy.Instance
	life     context.Context // ends when the engine has died or restarted
	number   string          // for the header that selects it; empty for none
	remote   string          // Mooncake's transfer parameters that name it
}

// runEnd is the cause with which a rank's life ends.
type runEnd struct {
	lastSeen time.Time // the start of the run's last successful health check
	replaced bool      // another run already answers at its address
}

func (*runEnd) Error() string { return "the instance has died or restarted" }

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
			e := &engine{Target: t, role: role, wake: make(chan struct{}, 1), problem: errUnchecked}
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
	for _, r := range e.ranks {
		r.instance.Ready, r.instance.Suspect = e.ready(), time.Now().Before(e.suspectUntil)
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

// lacking returns the engines that cannot serve a model, because it is a LoRA adapter that only others of their role list. An
// engine that is down still counts, so that its clients get 503 rather than another engine's 404. The caller holds the lock.
func (f *fleet) lacking(model string) (engines []*engine) {
	var roles []policy.Role
	for _, e := range f.engines {
		if e.listed > 0 && !e.draining && slices.Contains(e.adapters, model) && !slices.Contains(roles, e.role) {
			roles = append(roles, e.role)
		}
	}
	for _, e := range f.engines {
		if slices.Contains(roles, e.role) && !slices.Contains(e.adapters, model) {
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

// tokenizer returns the next instance to ask for tokens, if any; whether some instance sends events; and model if it is a LoRA
// adapter.
func (f *fleet) tokenizer(model string) (next *rank, fed bool, adapter string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.turn++
	for i := range f.engines {
		e := f.engines[(f.turn+i)%len(f.engines)]
		if !e.ready() {
			continue
		}
		fed = fed || e.Events != 0 && e.role != policy.Decode
		lists := slices.Contains(e.adapters, model)
		if lists && adapter == "" { // the others would answer 404
			next, adapter = nil, model
		}
		if (lists || adapter == "") && (next == nil || next.instance.Suspect) {
			next = e.ranks[0]
		}
	}
	return next, fed, adapter
}

// placement is an admitted attempt. prefiller is nil if the decoder does both phases.
type placement struct {
	ticket             *policy.Ticket
	prefiller, decoder *rank
	vllm               bool // the decoder is a plain vLLM instance
}

// route asks the scheduler for instances that can serve a model, other than those of the failed engines. Unless the placement
// is nil, the caller must finish it.
func (f *fleet) route(r policy.Request, model string, splits bool, failed []*engine) (policy.Decision, *placement) {
	f.mu.Lock()
	defer f.mu.Unlock()
	r.Avoid, r.Exclude = instancesOf(failed), instancesOf(f.lacking(model))
	r.DecodeOnly = !splits && f.cfg.Sources[0].Role != policy.Plain
	d, t := f.scheduler.Route(f.now(), &r)
	if t == nil {
		return d, nil
	}
	p := &placement{ticket: t, decoder: f.ranks[t.Decoder]}
	p.vllm = p.decoder.engine.vllm
	p.decoder.engine.requests++
	if t.Prefiller != nil && t.Prefiller != t.Decoder {
		p.prefiller = f.ranks[t.Prefiller]
		p.prefiller.engine.requests++
	}
	return d, p
}

// canRetry reports whether an engine is ready that is not among the failed ones, or has passed a health check since it failed.
// A dead engine stays ready until its checks say otherwise, and would use up a request's retries at once.
func (f *fleet) canRetry(model string, failed []*engine) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	lacking := f.lacking(model)
	return slices.ContainsFunc(f.engines, func(e *engine) bool {
		return e.ready() && !slices.Contains(lacking, e) && (e.passed.After(e.struck) || !slices.Contains(failed, e))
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
			e.strike()
		}
	}
}

func (e *engine) strike() {
	e.struck = time.Now()
	if e.strikes++; e.strikes >= maxStrikes {
		e.suspectUntil = time.Now().Add(suspectTime)
		e.publish()
	}
	select {
	case e.wake <- struct{}{}:
	default:
	}
}

// instanceStatus is a row of /instances, and the source of the gauges.
type instanceStatus struct {
	Instance     string      `json:"instance"`
	URL          string      `json:"url"`
	Role         policy.Role `json:"role"`
	Ready        bool        `json:"ready"`
	Draining     bool        `json:"draining"`
	Suspect      bool        `json:"suspect"`
	Problem      string      `json:"problem,omitempty"`
	Requests     int         `json:"requests"` // in flight, on all ranks of the engine
	Queued       int         `json:"queued"`
	Decoding     int         `json:"decoding"`
	Backlog      float64     `json:"backlog_s"`
	CachedTokens int         `json:"cached_tokens"`
	Events       bool        `json:"events"`
	Unconfirmed  float64     `json:"unconfirmed_prompts_ratio"`
	PrefillError float64     `json:"prefill_model_error"`
	StepError    float64     `json:"decode_model_error"`
}

func (f *fleet) status() []instanceStatus {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := []instanceStatus{}
	for _, e := range f.engines {
		s := instanceStatus{Instance: e.URL, URL: e.URL, Role: e.role, Ready: e.ready(), Draining: e.draining || e.listed == 0, Requests: e.requests}
		if e.problem != nil {
			s.Problem = e.problem.Error()
		}
		if len(e.ranks) == 0 {
			all = append(all, s)
		}
		for _, r := range e.ranks {
			in := r.instance
			s.Instance, s.Suspect, s.Queued, s.Decoding, s.Backlog = in.Name, in.Suspect, in.Queued(), in.Decoding(), in.Backlog(f.now())
			s.CachedTokens, s.Events = in.Index.Len()*f.cfg.Policy.Block, in.Index.Fed()
			s.Unconfirmed = in.Index.Unconfirmed(f.now())
			s.PrefillError, s.StepError = in.PrefillModel.Error(), in.StepModel.Error()
			all = append(all, s)
		}
	}
	slices.SortStableFunc(all, func(a, b instanceStatus) int {
		return cmp.Or(cmp.Compare(b.Role, a.Role), cmp.Compare(a.Instance, b.Instance))
	})
	return all
}
