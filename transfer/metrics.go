package transfer

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rma"
)

// Metrics returns a handler that serves the engine's metrics in Prometheus's format.
func (e *Engine) Metrics() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(&e.metrics, metrics.RDMA{})
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{Timeout: 10 * time.Second, MaxRequestsInFlight: 4})
}

// MetricsAddr returns the "host:port" at which the metrics are served, or "".
func (e *Engine) MetricsAddr() string {
	if e.metrics.server == nil {
		return ""
	}
	return e.metrics.server.Addr()
}

func describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("serry_transfer_"+name, help, labels, nil)
}

var (
	bytesDesc       = describe("bytes_total", "Bytes that this engine has read from or written to a peer.", "peer", "path", "op")
	connectionsDesc = describe("connections", "Open data connections on a path.", "peer", "path", "transport")
	batchesDesc     = describe("batches_total", "Batches that have ended.", "peer", "outcome")
	secondsDesc     = describe("batch_seconds", "Duration of successful batches.", "peer")
	retriesDesc     = describe("retries_total", "Slices that were repeated because their connection broke.", "peer")
	checksumsDesc   = describe("checksum_errors_total", "Slices that were repeated because they arrived damaged.", "peer")
	servedDesc      = describe("served_bytes_total", "Bytes that a peer has read or written here, without single-copy reads.", "peer", "op")
	registeredDesc  = describe("registered_bytes", "Size of the registered regions.")
	unreadDesc      = describe("unread_notifications", "Notifications that have arrived and were not read yet.")
)

var (
	outcomes = [...]string{"ok", "timeout", "canceled", "error"}
	buckets  = [...]float64{25e-6, 100e-6, 400e-6, 1.6e-3, 6.4e-3, 25e-3, 0.1, 0.4, 1.6, 6.4, 25}
)

// peerCounters count the batches of one peer.
type peerCounters struct {
	outcomes [len(outcomes)]atomic.Uint64
	buckets  [len(buckets) + 1]atomic.Uint64
	nanos    atomic.Int64
}

func (c *peerCounters) observe(d time.Duration, err error) {
	switch {
	case err == nil:
		i, _ := slices.BinarySearch(buckets[:], d.Seconds())
		c.buckets[i].Add(1)
		c.nanos.Add(int64(d))
		c.outcomes[0].Add(1)
	case errors.Is(err, ErrTimeout):
		c.outcomes[1].Add(1)
	case errors.Is(err, ErrCanceled):
		c.outcomes[2].Add(1)
	default:
		c.outcomes[3].Add(1)
	}
}

func (c *peerCounters) histogram(peer string) prometheus.Metric {
	count, cumulative := uint64(0), map[float64]uint64{}
	for i, bound := range buckets {
		count += c.buckets[i].Load()
		cumulative[bound] = count
	}
	count += c.buckets[len(buckets)].Load()
	return prometheus.MustNewConstHistogram(secondsDesc, count, time.Duration(c.nanos.Load()).Seconds(), cumulative, peer)
}

func (p *Peer) stats() rma.Stats {
	if r, ok := p.remote.(interface{ Stats() rma.Stats }); ok {
		return r.Stats()
	}
	return rma.Stats{}
}

// maxServed limits the number of initiators that get their own metric series. Further ones are summed under the label "other".
const maxServed = 1024

// exporter collects an engine's metrics when they are scraped.
type exporter struct {
	engine *Engine
	server *metrics.Server

	mu     sync.Mutex
	served map[string]*rma.Counters // by the initiator's name
}

func (x *exporter) init(e *Engine) { x.engine, x.served = e, map[string]*rma.Counters{} }

func (x *exporter) servedTo(from peernet.Address) *rma.Counters {
	x.mu.Lock()
	defer x.mu.Unlock()
	name := label(from.Name)
	if x.served[name] == nil && len(x.served) >= maxServed {
		name = "other"
	}
	if x.served[name] == nil {
		x.served[name] = new(rma.Counters)
	}
	return x.served[name]
}

func label(s string) string { return strings.ToValidUTF8(s, "?") }

func (x *exporter) serve(addr string) (err error) {
	if addr == "" {
		return nil
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", x.engine.Metrics())
	if x.server, err = metrics.ServeHandler(addr, mux); err == nil {
		x.engine.settings.Log.Info("serving transfer metrics", "address", x.server.Addr())
	}
	return err
}

func (x *exporter) close() {
	if x.server != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = x.server.Close(ctx)
	}
}

// Describe implements prometheus.Collector. It sends nothing, which makes the collector unchecked.
func (x *exporter) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (x *exporter) Collect(out chan<- prometheus.Metric) {
	counter := func(d *prometheus.Desc, v uint64, labels ...string) {
		out <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v), labels...)
	}
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		out <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	for _, p := range x.engine.peers.all() {
		stats := p.stats()
		for _, path := range stats.Paths {
			if path.Transport != "" {
				counter(bytesDesc, path.Read, p.key, label(path.Name), "read")
				counter(bytesDesc, path.Written, p.key, label(path.Name), "write")
				gauge(connectionsDesc, float64(path.Connections), p.key, label(path.Name), path.Transport)
			}
		}
		for i, outcome := range outcomes {
			counter(batchesDesc, p.counters.outcomes[i].Load(), p.key, outcome)
		}
		counter(retriesDesc, stats.Retries, p.key)
		counter(checksumsDesc, stats.ChecksumErrors, p.key)
		out <- p.counters.histogram(p.key)
	}
	x.mu.Lock()
	served := maps.Clone(x.served)
	x.mu.Unlock()
	for name, c := range served {
		counter(servedDesc, c.Read.Load(), name, "read")
		counter(servedDesc, c.Written.Load(), name, "write")
	}
	gauge(registeredDesc, float64(x.engine.regions.bytes()))
	gauge(unreadDesc, float64(x.engine.inbox.len()))
}
