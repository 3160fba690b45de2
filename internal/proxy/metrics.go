package proxy

import (
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/serry-project/serry/internal/proxy/policy"
)

const metricPrefix = "serry_proxy_"

// metrics are the proxy's counters. No label value comes from a client.
type metrics struct {
	registry *prometheus.Registry

	requests, rejections, failures, decisions, tokens, tokenized, tokenChecks, events, gaps, continued *prometheus.CounterVec
	ttft, predicted, tbt                                                                               prometheus.Histogram

	unprotected *prometheus.CounterVec
	pauses      prometheus.Histogram

	storeEvents *prometheus.CounterVec // this and storeGaps are set by addStore
	storeGaps   prometheus.Counter
}

func newMetrics() *metrics {
	m := &metrics{registry: prometheus.NewRegistry()}
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: metricPrefix + name, Help: help}, labels)
		m.registry.MustRegister(c)
		return c
	}
	histogram := func(name, help string, least float64, count int) prometheus.Histogram {
		h := prometheus.NewHistogram(prometheus.HistogramOpts{Name: metricPrefix + name, Help: help, Buckets: prometheus.ExponentialBuckets(least, 1.5, count)})
		m.registry.MustRegister(h)
		return h
	}
	m.requests = counter("requests_total",
		"Finished requests for the engines, by status. A failed stream has that of its error, and 499 means that the client left.", "status")
	m.rejections = counter("rejections_total",
		"Requests that were not admitted, by reason: ttft, tbt, no_instance or request_crashes_instances.", "reason")
	m.failures = counter("failed_attempts_total",
		"Attempts that an instance failed, by role and reason, which is the error's code.", "role", "reason")
	m.continued = counter("interrupted_streams_total",
		"Streams that left their instance, by outcome: continued, moved, refused (it may not go on), failed (none took it) or restarted.",
		"outcome")
	m.unprotected = counter("unprotected_streams_total",
		"Finished streams that could not have been continued, by reason: no_plugin or request.", "reason")
	m.pauses = histogram("stream_pause_seconds", "Time between two tokens of a stream that was continued or has moved.", 0.02, 24)
	m.decisions = counter("decisions_total", "Routed attempts, by mode: model, or fallback to least load.", "mode")
	m.tokens = counter("prompt_tokens_total", "Prompt tokens, by their expected source: cached, fetched or computed.", "source")
	m.tokenized = counter("tokenized_total", "Requests, by method: tokenizer, engine, text, or ids from the client.", "method")
	m.tokenChecks = counter("tokenizer_checks_total",
		"Comparisons of the local tokenizer with an engine's, by outcome: equal or different.", "outcome")
	m.events = counter("kv_events_total", "KV events received, by outcome: applied or ignored.", "outcome")
	m.gaps = counter("kv_event_gaps_total", "Gaps in the sequence of KV events, by outcome: replayed or reset.", "outcome")
	m.ttft = histogram("ttft_seconds", "Time to the first token of streamed requests.", 0.005, 26)
	m.predicted = histogram("predicted_ttft_seconds", "Predicted time to the first token.", 0.005, 26)
	m.tbt = histogram("tbt_seconds", "Mean time between the tokens of each streamed request.", 0.001, 20)
	for c, values := range map[*prometheus.CounterVec][]string{ // create the series now, so that rates exist from the start
		m.requests: {"200"}, m.rejections: {string(policy.NoInstance), string(policy.MissesTTFT), string(policy.MissesTBT), crashingCode},
		m.decisions: {"model", "fallback"}, m.tokens: {"cached", "fetched", "computed"}, m.tokenized: {"text"}, m.tokenChecks: {"equal", "different"},
		m.events: {"applied", "ignored"}, m.gaps: {"replayed", "reset"}, m.continued: {streamContinued, streamMoved, streamRefused, streamFailed, streamRestarted},
		m.unprotected: {"no_plugin", "request"},
	} {
		for _, value := range values {
			c.WithLabelValues(value)
		}
	}
	for _, role := range []policy.Role{policy.Plain, policy.Prefill, policy.Decode} {
		m.failures.WithLabelValues(string(role), "connection_failed")
	}
	m.registry.MustRegister(collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return m
}

func gauge(name, help string, value func() int64) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: metricPrefix + name, Help: help}, func() float64 { return float64(value()) })
}

// addUsage adds the gauges of what the requests in flight hold.
func (m *metrics) addUsage(p *Proxy) {
	m.registry.MustRegister(
		gauge("buffered_bytes", "Memory of bodies, answers and events. Requests get 503 from three quarters of the limit on.",
			p.buffered.used.Load),
		gauge("buffered_limit_bytes", "The limit for buffered_bytes: --max-buffered.", func() int64 { return p.cfg.MaxBuffered }),
		gauge("waiting_requests", "Requests that wait in the proxy for an instance, as during a pause.", p.fleet.waiting))
}

// addRecords adds the metrics of the streams' records, and returns the counter of those that were dropped.
func (m *metrics) addRecords(pool *recordPool) prometheus.Counter {
	dropped := prometheus.NewCounter(prometheus.CounterOpts{Name: metricPrefix + "dropped_records_total",
		Help: "Streams whose records were dropped for lack of memory, so that they cannot be continued."})
	m.registry.MustRegister(dropped, gauge("record_bytes", "Memory of the records from which streams are continued.", pool.bytes),
		gauge("record_limit_bytes", "The limit for record_bytes: half of --max-buffered.", func() int64 { return pool.limit }))
	return dropped
}

// addStore adds the metrics of the store's events.
func (m *metrics) addStore(status func() (tokens int, exact bool)) {
	m.storeEvents = prometheus.NewCounterVec(prometheus.CounterOpts{Name: metricPrefix + "store_events_total",
		Help: "KV events of the store, by outcome: applied, or ignored if they name no block of vLLM or SGLang."}, []string{"outcome"})
	m.storeGaps = prometheus.NewCounter(prometheus.CounterOpts{Name: metricPrefix + "store_event_gaps_total", Help: "Gaps in the sequence of the store's events."})
	gauge := func(name, help string, value func(tokens int, exact bool) int) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: metricPrefix + name, Help: help}, func() float64 { return float64(value(status())) })
	}
	m.registry.MustRegister(m.storeEvents, m.storeGaps,
		gauge("store_tokens", "Tokens that the store is known to hold.", func(tokens int, _ bool) int { return tokens }),
		gauge("store_index_exact", "1 while routing relies on the store's events, and 0 while it estimates.", func(_ int, exact bool) int { return either(exact, 1, 0) }))
}

func (m *metrics) handler(more prometheus.Gatherer) http.Handler {
	return promhttp.HandlerFor(prometheus.Gatherers{m.registry, more}, promhttp.HandlerOpts{ErrorHandling: promhttp.ContinueOnError})
}

func (m *metrics) routed(tokens int, d *policy.Decision) {
	p := &d.Prefill
	m.decisions.WithLabelValues(either(d.Fallback, "fallback", "model")).Inc()
	m.tokens.WithLabelValues("cached").Add(float64(p.Cached))
	m.tokens.WithLabelValues("fetched").Add(float64(p.Fetched))
	m.tokens.WithLabelValues("computed").Add(float64(tokens - p.Cached - p.Fetched))
	m.predicted.Observe(p.TTFT)
}

func instanceGauge(name, help string) *prometheus.Desc {
	return prometheus.NewDesc(metricPrefix+name, help, []string{"engine", "role"}, nil) // not "instance", a label that Prometheus sets itself
}

var instanceGauges = []struct {
	desc  *prometheus.Desc
	value func(*InstanceStatus) float64
}{
	{instanceGauge("instance_ready", "1 if the instance takes new requests."), func(s *InstanceStatus) float64 { return either(s.Ready, 1.0, 0) }},
	{instanceGauge("instance_hung", "1 if the instance passes its health checks, but its engine makes no steps."), func(s *InstanceStatus) float64 { return either(s.Hung, 1.0, 0) }},
	{instanceGauge("instance_paused", "1 if the instance is paused, as for a weight update or after a fault in its group."), func(s *InstanceStatus) float64 { return either(s.Paused, 1.0, 0) }},
	{instanceGauge("instance_plugin", "1 if the instance's plugin continues streams."),
		func(s *InstanceStatus) float64 { return either(s.Plugin, 1.0, 0) }},
	{instanceGauge("instance_unprotected", "1 if the instance is ready, and no other one could continue its streams."),
		func(s *InstanceStatus) float64 { return either(s.Ready && s.Unprotected != "", 1.0, 0) }},
	{instanceGauge("instance_features_off", "Features of the instance's plugin that do not fit its engine; /instances names them."),
		func(s *InstanceStatus) float64 { return float64(len(s.FeaturesOff)) }},
	{instanceGauge("queued_requests", "Requests whose prefill has not finished."), func(s *InstanceStatus) float64 { return float64(s.Queued) }},
	{instanceGauge("decoding_requests", "Requests that generate tokens."), func(s *InstanceStatus) float64 { return float64(s.Decoding) }},
	{instanceGauge("other_requests", "Requests that the instance reports beyond this proxy's."), func(s *InstanceStatus) float64 { return float64(s.Others) }},
	{instanceGauge("backlog_seconds", "Predicted time until the queued prefills are done."), func(s *InstanceStatus) float64 { return s.Backlog }},
	{instanceGauge("cached_tokens", "Tokens in the instance's prefix index."), func(s *InstanceStatus) float64 { return float64(s.CachedTokens) }},
	{instanceGauge("kv_events_connected", "1 if KV events feed the prefix index."), func(s *InstanceStatus) float64 { return either(s.Events, 1.0, 0) }},
	{instanceGauge("unconfirmed_prompts_ratio", "Share of recent prompts that KV events did not confirm; the index uses the routing history for them."), func(s *InstanceStatus) float64 { return s.Unconfirmed }},
	{instanceGauge("prefill_model_error", "Relative error of the prefill cost model."), func(s *InstanceStatus) float64 { return s.PrefillError }},
	{instanceGauge("decode_model_error", "Relative error of the decode cost model."), func(s *InstanceStatus) float64 { return s.StepError }},
}

var readyInstances = prometheus.NewDesc(metricPrefix+"ready_instances",
	"Instances that take new requests. Each configured role has a series, also if it has no instance.", []string{"role"}, nil)

// instanceCollector exports the fleet's state at scrape time.
type instanceCollector struct{ fleet *fleet }

func (instanceCollector) Describe(out chan<- *prometheus.Desc) {
	out <- readyInstances
	for _, g := range instanceGauges {
		out <- g.desc
	}
}

func (c instanceCollector) Collect(out chan<- prometheus.Metric) {
	ready := map[policy.Role]float64{}
	for _, source := range c.fleet.cfg.Sources {
		ready[source.Role] = 0
	}
	for _, s := range c.fleet.status() {
		ready[s.Role] += either(s.Ready, 1.0, 0)
		for _, g := range instanceGauges {
			if m, err := prometheus.NewConstMetric(g.desc, prometheus.GaugeValue, g.value(&s), s.Instance, string(s.Role)); err == nil {
				out <- m
			}
		}
	}
	for role, n := range ready {
		out <- prometheus.MustNewConstMetric(readyInstances, prometheus.GaugeValue, n, string(role))
	}
}
