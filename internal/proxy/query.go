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
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// This file has the requests that the proxy sends to engines on its own behalf.

const (
	probeTimeout = 5 * time.Second
	maxProbeBody = 1 << 20
	maxReport    = 32 << 20 // the size limit for an engine's metrics or list of models
)

// errLate is the error of an engine that accepts a connection but does not answer. It may only be busy: SGLang's /health waits for
// the running prefill.
var errLate = errors.New("no answer within --health-timeout")

// isGone reports whether the error of a request shows that no server listens any more.
func isGone(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF)
}

// The errors that get returns for particular HTTP statuses.
var (
	errStatus      = errors.New("status")
	errKey         = fmt.Errorf("%w 401: %s", errStatus, keyAdvice)
	errNoRoute     = fmt.Errorf("%w 404", errStatus)
	errUnavailable = fmt.Errorf("%w 503", errStatus)

	statusErrors = map[int]error{http.StatusUnauthorized: errKey, http.StatusNotFound: errNoRoute, http.StatusServiceUnavailable: errUnavailable}
)

// get asks an engine for a path, with the proxy's own key.
func (f *fleet) get(ctx context.Context, e *engine, path string) ([]byte, error) {
	body, _, err := f.getURL(ctx, e.URL+path, f.keyOf(e), f.cfg.ProbeTimeout)
	return body, err
}

// getWithoutKey is get for a route that needs no key, or to find out whether it does.
func (f *fleet) getWithoutKey(ctx context.Context, url string) ([]byte, error) {
	body, _, err := f.getURL(ctx, url, "", f.cfg.ProbeTimeout)
	return body, err
}

func (f *fleet) getURL(ctx context.Context, url, key string, limit time.Duration) ([]byte, http.Header, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	late := time.AfterFunc(time.Hour, func() { cancel(errLate) }) // the transport has its own limits for connecting
	defer late.Stop()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { late.Reset(limit) }})
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, nil, err
	}
	request.Header.Set(resume.ReportHeader, "1")
	if key != "" {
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
		return nil, nil, fmt.Errorf("GET %s: %w %d", url, errStatus, response.StatusCode)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("GET %s: %w", url, cmp.Or(context.Cause(ctx), err))
	}
	return body, response.Header, nil
}

// post sends JSON with the proxy's own key.
func (f *fleet) post(ctx context.Context, e *engine, path string, body []byte) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, e.URL+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if key := f.keyOf(e); key != "" {
		request.Header.Set("Authorization", "Bearer "+key)
	}
	return f.transport.RoundTrip(request)
}

// probe checks an engine's health. identity has the engine id of each rank of a Mooncake prefiller, and one empty id for any other engine.
// header is the header of the /health response, which carries the plugin's reports.
func (f *fleet) probe(ctx context.Context, e *engine) (identity []string, header http.Header, err error) {
	if f.cfg.Router {
		err = f.reach(ctx, e.URL)
		return []string{""}, either(err == nil, assumedPlugin, nil), err
	}
	_, header, err = f.getURL(ctx, e.URL+"/health", f.keyOf(e), f.cfg.ProbeTimeout)
	if err != nil {
		return nil, nil, err
	}
	if e.role != policy.Prefill || f.cfg.Protocol != Mooncake {
		return []string{""}, header, nil
	}
	body, err := f.getWithoutKey(ctx, e.bootstrapURL()+"/query")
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

// askToken asks an engine for one token. An engine that rejects the request passes, because it would otherwise have no way to prove that it
// works.
func (w *watcher) askToken(ctx context.Context, model string) liveness.Probe {
	f, e := w.fleet, w.engine
	ctx, cancel := context.WithTimeout(ctx, max(f.cfg.StallTimeout, f.cfg.ProbeTimeout))
	defer cancel()
	body := `{"prompt":[1],"max_tokens":1,"temperature":0` + either(model == "", "", `,"model":`+quote(model)) + "}"
	response, err := f.post(ctx, e, completionsAPI.path, []byte(body))
	if err != nil {
		return liveness.Failed
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(io.LimitReader(response.Body, maxProbeBody))
	switch status := response.StatusCode; {
	case rejects(status):
		if !w.warned.Swap(true) {
			f.cfg.Log.Warn("an instance rejects the probe of one token, so it may get requests while it is hung"+
				either(status == http.StatusUnauthorized, "; "+keyAdvice, ""), "role", e.role, "url", e.URL, "status", status)
		}
	case err != nil || status != http.StatusOK || completionsAPI.aborted(answer):
		return liveness.Failed
	}
	return liveness.Passed
}
