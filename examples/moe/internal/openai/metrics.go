package openai

import (
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"
)

const metricPrefix = "serry_serve_"

// metrics holds what the handler counts itself, in a registry of its own.
type metrics struct {
	http                          http.Handler
	requests, finished            *prometheus.CounterVec
	promptTokens, generatedTokens prometheus.Counter
	firstToken, interToken        prometheus.Histogram
}

func newMetrics(engine Engine) *metrics {
	registry := prometheus.NewRegistry()
	registry.MustRegister(engineCollector{engine})
	with := promauto.With(registry)
	counter := func(name, help string) prometheus.CounterOpts {
		return prometheus.CounterOpts{Name: metricPrefix + name, Help: help}
	}
	latency := func(name, help string) prometheus.Histogram {
		return with.NewHistogram(prometheus.HistogramOpts{Name: metricPrefix + name, Help: help, Buckets: prometheus.ExponentialBuckets(0.005, 2, 16)})
	}
	return &metrics{
		http:            promhttp.HandlerFor(registry, promhttp.HandlerOpts{}),
		requests:        with.NewCounterVec(counter("http_requests_total", "HTTP requests that have ended; code 499 means that the client left."), []string{"route", "code"}),
		finished:        with.NewCounterVec(counter("completions_total", "Choices that have finished."), []string{"finish_reason"}),
		promptTokens:    with.NewCounter(counter("prompt_tokens_total", "Prompt tokens that have been prefilled.")),
		generatedTokens: with.NewCounter(counter("generation_tokens_total", "Generated tokens.")),
		firstToken:      latency("time_to_first_token_seconds", "Time from the submission of a request to its first token."),
		interToken:      latency("inter_token_latency_seconds", "Time between two tokens of a request."),
	}
}

func (m *metrics) serve(c *conn) error {
	_ = c.control.SetWriteDeadline(time.Now().Add(c.timeout))
	m.http.ServeHTTP(c.w, c.r)
	return nil
}

func (m *metrics) observeToken(first bool, wait time.Duration, promptTokens int) {
	m.generatedTokens.Inc()
	if first {
		m.promptTokens.Add(float64(promptTokens))
		m.firstToken.Observe(wait.Seconds())
	} else {
		m.interToken.Observe(wait.Seconds())
	}
}

// engineCollector exports one snapshot of Engine.Stats for each scrape.
type engineCollector struct{ engine Engine }

// Describe sends nothing, which makes the collector unchecked: the workers are not known at registration.
func (engineCollector) Describe(chan<- *prometheus.Desc) {}

func (c engineCollector) Collect(out chan<- prometheus.Metric) {
	send := func(kind prometheus.ValueType, name, help string, value float64, labels prometheus.Labels) {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc(metricPrefix+name, help, nil, labels), kind, value)
	}
	const gauge, counter = prometheus.GaugeValue, prometheus.CounterValue
	s := c.engine.Stats()
	send(gauge, "requests_running", "Requests in the batch.", float64(s.Running), nil)
	send(gauge, "requests_waiting", "Requests in the queue.", float64(s.Waiting), nil)
	send(gauge, "kv_cache_bytes", "KV cache memory reserved by running requests.", float64(s.KVBytes), nil)
	send(gauge, "kv_cache_limit_bytes", "KV cache memory beyond which requests are queued.", float64(s.KVLimitBytes), nil)
	send(counter, "steps_total", "Forward passes.", float64(s.Steps), nil)
	send(counter, "worker_failures_total", "Workers that were lost.", float64(s.Failures), nil)
	send(counter, "takeovers_total", "Requests that moved to another worker after a failure.", float64(s.Takeovers), nil)
	send(gauge, "kv_store_limit_bytes", "Size of the store with copies of the KV caches.", float64(s.KVStoreBytes), nil)
	send(counter, "kv_restored_tokens_total", "Tokens of lost KV caches that came back from the store.", float64(s.RestoredTokens), nil)
	send(counter, "kv_recomputed_tokens_total", "Tokens of lost KV caches that the store did not have.", float64(s.RecomputedTokens), nil)
	send(gauge, "survives_failure", "1 if every expert would have a replica after the loss of any one more worker.", oneIf(s.Placement.SurvivesFailure), nil)
	send(gauge, "experts_missing", "Experts of all layers that have no live replica.", float64(s.Placement.Missing), nil)
	send(gauge, "placement_version", "Number of the experts' placement.", float64(s.Placement.Version), nil)
	send(gauge, "placement_pending_bytes", "Weights that the workers have yet to copy.", float64(s.Placement.PlannedBytes-s.Placement.FetchedBytes), nil)
	for _, w := range s.Workers {
		rank := prometheus.Labels{"rank": strconv.Itoa(w.Rank)}
		send(gauge, "worker_ready", "1 if the worker takes part in steps.", oneIf(w.Ready), rank)
		send(gauge, "worker_experts", "Experts of all layers that the worker serves.", float64(w.Experts), rank)
		send(gauge, "worker_requests", "Running requests that the worker owns.", float64(w.Requests), rank)
	}
}

func oneIf(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
