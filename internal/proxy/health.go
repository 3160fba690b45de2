package proxy

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

const (
	probeTimeout = 5 * time.Second
	maxProbeBody = 1 << 20
	maxReport    = 32 << 20 // the size limit for an engine's metrics or list of models

	// An engine that fails maxMisses health checks in a row gets no new requests. An engine that refuses the connection counts as dead at
	// once.
	maxMisses = 3
)

// watch checks an engine's health until it is removed or ctx ends.
func (f *fleet) watch(ctx context.Context, e *engine) {
	var s survey
	hang := hangWatch{detector: liveness.Detector{Limit: f.cfg.StallTimeout, ProbeTime: f.cfg.ProbeTimeout}}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for misses, lateMisses, known := 0, 0, []string(nil); ; {
		began := time.Now()
		identity, header, err := f.probe(ctx, e)
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, errLate) {
			lateMisses++
		}
		misses++
		if err == nil {
			s.update(ctx, f, e, misses-lateMisses > 1 || !slices.Equal(identity, known))
			misses, lateMisses, known = 0, 0, identity
		} else {
			s.load = nil
		}
		outcome := healthCheck{began: began, survey: &s, identity: identity, header: header, err: err, failing: misses >= maxMisses,
			dead: misses-lateMisses >= maxMisses || errors.Is(err, syscall.ECONNREFUSED)}
		if err == nil && !s.fault.State.Paused() && hang.hung(ctx, f, e, header) {
			outcome.err, outcome.dead = errHung, true
		}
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

// isGone reports whether the error of a request shows that no server listens any more.
func isGone(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF)
}

// The errors that get returns for particular HTTP statuses.
var (
	errKey         = errors.New("status 401: give the instance's API key with --engine-key-file")
	errNoRoute     = errors.New("status 404")
	errUnavailable = errors.New("status 503")

	statusErrors = map[int]error{http.StatusUnauthorized: errKey, http.StatusNotFound: errNoRoute, http.StatusServiceUnavailable: errUnavailable}
)

func (f *fleet) get(ctx context.Context, url string, withKey bool) ([]byte, error) {
	body, _, err := f.getWithHeader(ctx, url, withKey)
	return body, err
}

func (f *fleet) getWithHeader(ctx context.Context, url string, withKey bool) ([]byte, http.Header, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	late := time.AfterFunc(time.Hour, func() { cancel(errLate) }) // the transport has its own limits for connecting
	defer late.Stop()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { late.Reset(f.cfg.ProbeTimeout) }})
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, nil, err
	}
	if key := f.cfg.engineKey(); withKey && key != "" {
		request.Header.Set("Authorization", "Bearer "+key)
	}
	response, err := f.transport.RoundTrip(request)
	if err != nil {
		return nil, nil, fmt.Errorf("GET %s: %w", url, cmp.Or(context.Cause(ctx), err))
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxReport))
	if known := statusErrors[response.StatusCode]; known != nil {
		return nil, nil, fmt.Errorf("GET %s: %w", url, known)
	}
	if response.StatusCode != http.StatusOK {
		return nil, nil, fmt.Errorf("GET %s: status %d", url, response.StatusCode)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("GET %s: %w", url, cmp.Or(context.Cause(ctx), err))
	}
	return body, response.Header, nil
}

// post sends JSON with the proxy's own key.
func (f *fleet) post(ctx context.Context, url string, body []byte) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if key := f.cfg.engineKey(); key != "" {
		request.Header.Set("Authorization", "Bearer "+key)
	}
	return f.transport.RoundTrip(request)
}

// probe checks an engine's health. identity has the engine id of each rank of a Mooncake prefiller, and one empty id for any other engine.
// header is the header of the /health response, which carries the plugin's reports.
func (f *fleet) probe(ctx context.Context, e *engine) (identity []string, header http.Header, err error) {
	_, header, err = f.getWithHeader(ctx, e.URL+"/health", true)
	if err != nil {
		return nil, nil, err
	}
	if e.role != policy.Prefill || f.cfg.Protocol != Mooncake {
		return []string{""}, header, nil
	}
	body, err := f.get(ctx, e.bootstrapURL()+"/query", false)
	if err != nil {
		return nil, nil, fmt.Errorf("no Mooncake bootstrap server (check the bootstrap port and --protocol): %w", err)
	}
	var ranks map[int]struct {
		ID string `json:"engine_id"`
	}
	_ = json.Unmarshal(body, &ranks)
	identity = make([]string, max(len(ranks), 1))
	for i := range identity {
		identity[i] = ranks[i].ID
		if identity[i] == "" {
			return nil, nil, fmt.Errorf("%s/query has no engine id for rank %d", e.bootstrapURL(), i)
		}
	}
	return identity, header, nil
}

// healthCheck is the outcome of one health check. failing and dead also take the preceding checks into account.
type healthCheck struct {
	began    time.Time
	identity []string
	header   http.Header
	survey   *survey
	err      error
	failing  bool // maxMisses checks in a row have failed
	dead     bool // the engine is down or hung, and not merely slow to answer
}

// checked records the outcome of a health check. It returns false if the engine was removed.
func (f *fleet) checked(ctx context.Context, e *engine, c healthCheck) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	log := f.cfg.Log.With("role", e.role, "url", e.URL)
	if c.err == nil {
		c.err = f.recordFault(e, c.survey)
		c.dead = c.err != nil
	} else if errors.Is(c.err, syscall.ECONNREFUSED) {
		f.groups.refused(e)
	}
	switch {
	// A paused engine keeps its requests. It stays in the fleet even if it is no longer listed, because a pause can make its pod unready.
	case c.err == errPaused:
		if e.problem != errPaused {
			log.Warn("instance is paused", "error", c.err)
		}
		e.problem, e.passed = c.err, c.began
	case e.listed == 0 && e.requests == 0:
		f.endRun(e, false)
		f.engines = slices.DeleteFunc(f.engines, func(other *engine) bool { return other == e })
		log.Info("instance removed")
		return false
	case c.err == nil:
		e.replays, e.store = c.header.Get(resume.Header) == resume.Protocol, c.header.Get(resume.StoreHeader)
		e.checksState = e.replays && c.header.Get(resume.NotesHeader) == resume.State
		begins := !slices.Equal(c.identity, e.identity)
		if begins {
			f.endRun(e, true)
			f.beginRun(ctx, e, c.identity)
		}
		f.setRanks(e, e.rankNumbers(c.survey.numbers))
		if begins {
			log.Info("instance is ready", "ranks", len(e.ranks), "model", e.offer.Model(), "reports_load", c.survey.load != nil, "plugin", e.replays)
		} else if e.problem != nil {
			log.Info("instance answers again")
		}
		e.problem, e.passed = nil, c.began
	case c.dead || c.failing || e.problem != nil && e.problem != errPaused:
		if e.problem == nil || e.problem == errUnchecked || e.problem == errPaused {
			log.Warn("instance is not ready", "error", c.err)
		}
		e.problem = c.err
		// An engine that may only be busy keeps its requests and its prefix index, up to the stall timeout. That does not apply to vLLM,
		// whose /health does not wait for running work, and whose streams can continue elsewhere.
		if c.dead || e.vllm || time.Since(e.passed) > f.cfg.StallTimeout {
			f.endRun(e, false)
		}
	}
	for _, r := range e.ranks {
		if r.instance.Index.Unconfirmed(f.now()) > 0.5 && !e.warned {
			e.warned = true
			log.Warn("KV events do not confirm the prompts that were routed, so the proxy uses its routing history; " +
				"check the events port, --tokenizer, and that the engine caches prefixes")
		}
	}
	f.reportLoad(e, c.survey)
	f.publish(e)
	return true
}

var errUnchecked = errors.New("not checked yet")
