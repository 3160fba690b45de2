package proxy

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/resume"
)

var errHung = errors.New("its engine has had requests and made no step for --stall-timeout; it returns when it has generated a token again")

// moment is a time that several goroutines write without a lock.
type moment struct{ sinceStart atomic.Int64 }

var processStart = time.Now()

func (m *moment) set(t time.Time) { m.sinceStart.Store(int64(t.Sub(processStart))) }

// get returns the zero time if the moment was never set.
func (m *moment) get() time.Time {
	if d := m.sinceStart.Load(); d != 0 {
		return processStart.Add(time.Duration(d))
	}
	return time.Time{}
}

// hangWatch runs the liveness detector of one engine, and its probes. Only the goroutine of the health checks uses it.
type hangWatch struct {
	detector liveness.Detector
	outcome  chan liveness.Probe // receives the result of the running probe; nil if there is none
	warned   atomic.Bool
}

// hung reports whether an engine that has just passed a health check is hung. health is the header of that check's response.
func (w *hangWatch) hung(ctx context.Context, f *fleet, e *engine, health http.Header) bool {
	f.mu.Lock()
	probed, model, watched := e.takesProbes, e.offer.Model(), e.requests > 0 && e.counters.Known
	f.mu.Unlock()
	seconds, err := strconv.ParseFloat(health.Get(resume.StalledHeader), 64)
	if err != nil && !probed {
		return false
	}
	o := liveness.Observation{Now: time.Now(), Progress: e.progressed.get(), Stalled: e.stalled.get(), Watched: watched,
		Reported: err == nil, Silence: time.Duration(min(seconds, 1e9) * float64(time.Second))}
	if w.outcome != nil {
		select {
		case o.Probe = <-w.outcome:
			w.outcome = nil
		default:
			o.Probe = liveness.Running
		}
	}
	hung, probe := w.detector.Observe(o)
	if probe {
		outcome := make(chan liveness.Probe, 1)
		w.outcome = outcome
		f.tasks.Go(func() { outcome <- w.probe(ctx, f, e, model) })
	}
	return hung
}

// probe asks an engine for one token. An engine that rejects the request passes, because it would otherwise have no way to prove that it
// works.
func (w *hangWatch) probe(ctx context.Context, f *fleet, e *engine, model string) liveness.Probe {
	ctx, cancel := context.WithTimeout(ctx, max(f.cfg.StallTimeout, f.cfg.ProbeTimeout))
	defer cancel()
	body := `{"prompt":[1],"max_tokens":1,"temperature":0` + either(model == "", "", `,"model":`+quote(model)) + "}"
	response, err := f.post(ctx, e.URL+completionsAPI.path, []byte(body))
	if err != nil {
		return liveness.Failed
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(io.LimitReader(response.Body, maxProbeBody))
	switch status := response.StatusCode; {
	case rejects(status):
		if !w.warned.Swap(true) {
			f.cfg.Log.Warn("an instance rejects the probe of one token, so it may get requests while it is hung; if it has an API key, give that with --engine-key-file",
				"role", e.role, "url", e.URL, "status", status)
		}
	case err != nil || status != http.StatusOK || completionsAPI.aborted(answer):
		return liveness.Failed
	}
	return liveness.Passed
}
