package proxy

import (
	"time"

	"github.com/serry-project/serry/internal/proxy/load"
)

// vLLM's Responses API gives an aborted response the status "completed". The plugin corrects that. Without the plugin, the proxy can detect
// an abort only in vLLM's metrics, which count the requests that an engine has ended early. An engine ends all of its requests early when
// it shuts down or pauses.

// recordCounters records the counters in an engine's /metrics text, and notes whether they show progress or a new abort. requested is when the text
// was requested; text that is older than the last one recorded is ignored.
func (f *fleet) recordCounters(e *engine, requested time.Time, metrics []byte) {
	counters, now := load.VLLMCounters(metrics), time.Now()
	f.mu.Lock()
	defer f.mu.Unlock()
	if !counters.Known || requested.Before(e.counted) {
		return
	}
	if counters.Work != e.counters.Work || counters.Used != e.counters.Used {
		e.progressed.set(now)
	}
	if e.counters.Known && counters.Aborts > e.counters.Aborts {
		e.aborted = now
	}
	e.counters, e.counted = counters, requested
}

// mayHaveAborted reports whether a response that vLLM calls completed may have been cut short.
func (a *attempt) mayHaveAborted() bool {
	f, e := a.proxy.fleet, a.decoder.engine
	f.mu.Lock()
	known := e.counters.Known
	f.mu.Unlock()
	if !known {
		return false
	}
	requested := time.Now()
	metrics, err := f.get(a.ctx, e, "/metrics")
	if err != nil {
		return isGone(err)
	}
	f.recordCounters(e, requested, metrics)
	f.mu.Lock()
	defer f.mu.Unlock()
	return e.aborted.After(a.started)
}
