package proxy

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/kvevents"
	"github.com/serry-project/serry/cmd/serry/internal/conductor/policy"
	"github.com/serry-project/serry/cmd/serry/internal/conductor/prefix"
)

const (
	probeTimeout = 5 * time.Second
	maxProbeBody = 1 << 20

	// An engine that fails so many health checks in a row gets no new requests. One that refuses the connection is dead at once.
	maxMisses = 3

	// The list of models is read again after so many health checks.
	adapterChecks = 10
)

// watch checks an engine's health until it is removed or ctx ends.
func (f *fleet) watch(ctx context.Context, e *engine) {
	for checks, misses, lateMisses := 0, 0, 0; ; {
		began := time.Now()
		identity, err := f.probe(ctx, e)
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, errLate) {
			lateMisses++
		}
		if misses++; err == nil {
			if checks%adapterChecks == 0 || misses > 1 { // another server may have taken the address
				f.readModels(ctx, e)
			}
			misses, lateMisses, checks = 0, 0, checks+1
		}
		outcome := healthCheck{began: began, identity: identity, err: err, failing: misses >= maxMisses,
			dead: misses-lateMisses >= maxMisses || errors.Is(err, syscall.ECONNREFUSED)}
		if !f.checked(ctx, e, outcome) {
			return
		}
		pause := min(f.cfg.ProbeInterval, 100*time.Millisecond) // failing requests must not cause a flood of checks
		time.Sleep(pause)
		select {
		case <-time.After(f.cfg.ProbeInterval - pause):
		case <-e.wake:
		case <-ctx.Done():
			return
		}
	}
}

// errLate is the error of an engine that accepts a connection but does not answer. It may only be busy: SGLang's /health waits for
// the running prefill.
var errLate = errors.New("no answer within --health-timeout")

func (f *fleet) get(ctx context.Context, url string, withKey bool) ([]byte, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	late := time.AfterFunc(time.Hour, func() { cancel(errLate) }) // the transport has its own limits for connecting
	defer late.Stop()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { late.Reset(f.cfg.ProbeTimeout) }})
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	if withKey && f.cfg.APIKey != "" {
		request.Header.Set("Authorization", "Bearer "+f.cfg.APIKey)
	}
	response, err := f.transport.RoundTrip(request)
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", url, cmp.Or(context.Cause(ctx), err))
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxProbeBody))
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: status %d", url, response.StatusCode)
	}
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", url, cmp.Or(context.Cause(ctx), err))
	}
	return body, nil
}

// probe returns the engine id of each rank of a Mooncake prefiller, and one empty id for any other healthy engine.
func (f *fleet) probe(ctx context.Context, e *engine) ([]string, error) {
	if _, err := f.get(ctx, e.URL+"/health", true); err != nil {
		return nil, err
	}
	if e.role != policy.Prefill || f.cfg.Protocol != Mooncake {
		return []string{""}, nil
	}
	body, err := f.get(ctx, e.bootstrapURL()+"/query", false)
	if err != nil {
		return nil, fmt.Errorf("no Mooncake bootstrap server (check the bootstrap port and --protocol): %w", err)
	}
	var ranks map[int]struct {
		ID string `json:"engine_id"`
	}
	_ = json.Unmarshal(body, &ranks)
	identity := make([]string, max(len(ranks), 1))
	for i := range identity {
		if identity[i] = ranks[i].ID; identity[i] == "" {
			return nil, fmt.Errorf("%s/query has no engine id for rank %d", e.bootstrapURL(), i)
		}
	}
	return identity, nil
}

// readModels learns an engine's adapters, and whether it is a plain vLLM instance.
func (f *fleet) readModels(ctx context.Context, e *engine) {
	body, err := f.get(ctx, e.URL+"/v1/models", true)
	vllm := gjson.GetBytes(body, "data.0.owned_by").Str == "vllm"
	if err != nil && e.role == policy.Plain { // the list may need a key that only clients have; vLLM's /version does not
		version, _ := f.get(ctx, e.URL+"/version", false)
		vllm = gjson.GetBytes(version, "version").Type == gjson.String
	}
	var adapters []string
	for _, model := range gjson.GetBytes(body, "data").ForEach {
		if model.Get("parent").Type == gjson.String {
			adapters = append(adapters, model.Get("id").Str)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil {
		e.adapters = adapters
		e.sglang.Store(gjson.GetBytes(body, "data.0.owned_by").Str == "sglang")
	}
	if err == nil || vllm {
		e.vllm = vllm && e.role == policy.Plain
	}
}

// healthCheck is the outcome of a health check, together with those before it.
type healthCheck struct {
	began    time.Time
	identity []string
	err      error
	failing  bool // several in a row have failed
	dead     bool // and not only by answering late
}

// checked records the outcome of a health check. It returns false if the engine was removed.
func (f *fleet) checked(ctx context.Context, e *engine, c healthCheck) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	log := f.cfg.Log.With("role", e.role, "url", e.URL)
	switch {
	case e.listed == 0 && e.requests == 0:
		f.bury(e, false)
		f.engines = slices.DeleteFunc(f.engines, func(other *engine) bool { return other == e })
		log.Info("instance removed")
		return false
	case c.err == nil:
		if !slices.Equal(c.identity, e.identity) {
			f.bury(e, true)
			f.revive(ctx, e, c.identity)
			log.Info("instance is ready", "ranks", len(c.identity))
		} else if e.problem != nil {
			log.Info("instance answers again")
		}
		e.problem, e.passed = nil, c.began
	case c.dead || c.failing || e.problem != nil:
		if e.problem == nil || e.problem == errUnchecked {
			log.Warn("instance is not ready", "error", c.err)
		}
		e.problem = c.err
		// An engine that may be busy keeps its requests and its index. A plain vLLM instance's /health does not wait for its work,
		// and its streams can continue elsewhere.
		if c.dead || e.vllm || time.Since(e.passed) > f.cfg.StallTimeout {
			f.bury(e, false)
		}
	}
	for _, r := range e.ranks {
		if r.instance.Index.Unconfirmed(f.now()) > 0.5 && !e.warned {
			e.warned = true
			log.Warn("KV events do not confirm the prompts that were routed, so the proxy uses its routing history; " +
				"check the events port, --tokenizer, and that the engine caches prefixes")
		}
	}
	e.publish()
	return true
}

var errUnchecked = errors.New("not checked yet")

// bury forgets an engine's ranks with their caches, and ends the attempts that wait for them.
func (f *fleet) bury(e *engine, replaced bool) {
	for _, r := range e.ranks {
		f.scheduler.Remove(r.instance)
		delete(f.ranks, r.instance)
		e.kill(&runEnd{e.passed, replaced})
	}
	e.ranks, e.identity = nil, nil
}

func (f *fleet) revive(ctx context.Context, e *engine, identity []string) {
	life, kill := context.WithCancelCause(ctx)
	e.kill, e.identity, e.problem, e.strikes, e.suspectUntil = kill, identity, nil, 0, time.Time{}
	for i, id := range identity {
		r, name := &rank{engine: e, life: life}, e.URL
		if len(identity) > 1 {
			name += "#" + strconv.Itoa(i)
		}
		if id != "" {
			r.number, r.remote = strconv.Itoa(i), remoteFields(e, id)
		}
		r.instance = f.scheduler.Add(name, e.role)
		e.ranks, f.ranks[r.instance] = append(e.ranks, r), r
		address := func(port int) string {
			if port == 0 {
				return ""
			}
			return net.JoinHostPort(e.Host, strconv.Itoa(port+i))
		}
		if e.Events != 0 && e.role != policy.Decode {
			f.tasks.Go(func() {
				kvevents.Subscribe(life, address(e.Events), address(e.Replay), &eventSink{fleet: f, instance: r.instance})
			})
		}
	}
}

// eventSink feeds an instance's index.
type eventSink struct {
	fleet    *fleet
	instance *policy.Instance
	warned   time.Time
}

func (s *eventSink) Reset(connected bool) {
	s.fleet.mu.Lock()
	defer s.fleet.mu.Unlock()
	s.instance.Index.Reset(connected)
}

func (s *eventSink) Apply(events []prefix.Event) {
	for i := range events {
		s.fleet.mu.Lock()
		applied := s.instance.Index.Apply(&events[i])
		s.fleet.mu.Unlock()
		s.fleet.metrics.events.WithLabelValues(either(applied, "applied", "ignored")).Inc()
	}
}

func (s *eventSink) Gap(recovered bool) {
	s.fleet.metrics.gaps.WithLabelValues(either(recovered, "replayed", "reset")).Inc()
}

func (s *eventSink) Failed(err error) {
	if time.Since(s.warned) > time.Minute {
		s.warned = time.Now()
		s.fleet.cfg.Log.Warn("cannot follow KV events", "instance", s.instance.Name, "error", err)
	}
}

func either[T any](condition bool, yes, no T) T {
	if condition {
		return yes
	}
	return no
}
