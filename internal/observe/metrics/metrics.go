// Package metrics exports a process's metrics to Prometheus. It has the table of a world's metrics, counters that are cheap enough for the
// hot path, and an optional HTTP server.
//
// Events are counted where they happen, in Counters. State, such as the epoch and the active ranks, comes from a Snapshot that the world
// takes on request. A scrape takes one snapshot, so its values are consistent. Between scrapes, only the server's listener runs.
package metrics

import (
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/serry-project/serry/internal/base/ops"
)

// Snapshot is the state of a world at one moment, as plain data.
type Snapshot struct {
	Slot           int
	Incarnation    uint32
	Down           string // why this process is no longer a member; empty while it is one
	Epoch          uint64
	Active         int
	Size           int
	Capacity       int
	Groups         int
	InFlight       int    // operations issued and not ended, in all groups
	MissingExperts int    // experts without a live replica, in all expert-parallel buffers
	Links          []Link // one for each kind of link; the totals include closed links
	Counts         *Counts

	ExpertsOnOneRank, ExpertsOnOneHost int // experts with live replicas on at most one, in all buffers

	ExpertRows int64
	ExpertTime time.Duration
	Slowdowns  map[string][]int // the culprits, by cause

	QuorumWait time.Duration         // how long the process has been waiting for a quorum, or 0
	Waited     time.Duration         // the total time spent waiting in operations and messages
	WaitedFor  map[int]time.Duration // the time spent waiting for each world rank
}

// Link holds the totals of all links of one kind, such as shm or tcp.
type Link struct {
	Kind       string
	Received   uint64 // bytes
	Sent       uint64
	Reconnects uint64
}

// Exporter turns snapshots into metrics. Other layers can register their own collectors with it.
type Exporter struct {
	reg      *prometheus.Registry
	process  *prometheus.Registry // the Go runtime's and the process's metrics, which only Handler serves
	mux      *http.ServeMux
	snapshot func() Snapshot

	mu   sync.Mutex      // allows one scrape at a time, so that no counter seems to fall
	last map[string]Link // the last totals, by kind
}

// New returns an exporter. It calls snapshot once for each scrape and each health check, from any goroutine but never concurrently.
// snapshot must not block indefinitely.
func New(snapshot func() Snapshot) *Exporter {
	e := &Exporter{reg: prometheus.NewRegistry(), process: prometheus.NewRegistry(), mux: http.NewServeMux(), snapshot: snapshot, last: map[string]Link{}}
	e.reg.MustRegister(worldCollector{e})
	e.process.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), RDMA{})
	e.routes()
	return e
}

// Register adds another layer's collector, which must describe all metrics that it collects.
func (e *Exporter) Register(c prometheus.Collector) error { return e.reg.Register(c) }

// Gatherer returns serry's metrics without those of the process, for a program that has its own metrics server.
func (e *Exporter) Gatherer() prometheus.Gatherer { return e.reg }

func (e *Exporter) down() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.snapshot().Down
}

// worldCollector is the prometheus.Collector of a world's metrics.
type worldCollector struct{ e *Exporter }

// world lists the metrics that worldCollector reports.
var world = []*Metric{Epoch, Member, QuorumWait, Slot, Incarnation, Active, Size, Capacity, Groups, InFlight, MissingExperts, ExpertsAtRisk,
	Slowdown, ExpertRows, ExpertSeconds,
	Operations, OperationBytes, OperationSeconds, Waited, WaitedFor, Detections, Evictions, Rejoins, Views, LinkReceived, LinkSent, LinkReconnects}

func (worldCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range world {
		ch <- m.desc
	}
}

// Collect implements prometheus.Collector.
func (c worldCollector) Collect(ch chan<- prometheus.Metric) {
	e := c.e
	e.mu.Lock()
	defer e.mu.Unlock()
	s := e.snapshot()
	member := 1.0
	if s.Down != "" {
		member = 0
	}
	for m, v := range map[*Metric]float64{Epoch: float64(s.Epoch), Member: member, Slot: float64(s.Slot), Incarnation: float64(s.Incarnation),
		Active: float64(s.Active), Size: float64(s.Size), Capacity: float64(s.Capacity), Groups: float64(s.Groups), InFlight: float64(s.InFlight),
		MissingExperts: float64(s.MissingExperts), QuorumWait: s.QuorumWait.Seconds()} {
		ch <- m.At(v)
	}
	ch <- ExpertsAtRisk.At(float64(s.ExpertsOnOneRank), "rank")
	ch <- ExpertsAtRisk.At(float64(s.ExpertsOnOneHost), "host")
	ch <- ExpertRows.At(float64(s.ExpertRows))
	ch <- ExpertSeconds.At(s.ExpertTime.Seconds())
	for cause, ranks := range s.Slowdowns {
		for _, rank := range ranks {
			ch <- Slowdown.At(1, cause, strconv.Itoa(rank))
		}
	}
	ch <- Waited.At(s.Waited.Seconds(), strconv.Itoa(s.Slot))
	for rank, d := range s.WaitedFor {
		ch <- WaitedFor.At(d.Seconds(), strconv.Itoa(rank))
	}
	for _, l := range s.Links {
		was := e.last[l.Kind]
		l.Received, l.Sent, l.Reconnects = max(l.Received, was.Received), max(l.Sent, was.Sent), max(l.Reconnects, was.Reconnects)
		e.last[l.Kind] = l
	}
	for kind, l := range e.last {
		ch <- LinkReceived.At(float64(l.Received), kind)
		ch <- LinkSent.At(float64(l.Sent), kind)
		ch <- LinkReconnects.At(float64(l.Reconnects), kind)
	}
	counts := s.Counts
	if counts == nil {
		counts = &Counts{}
	}
	for cause := Cause(1); cause < numCauses; cause++ {
		ch <- Detections.At(float64(counts.Detections[cause]), cause.String())
	}
	ch <- Evictions.At(float64(counts.Evictions))
	ch <- Rejoins.At(float64(counts.Rejoins))
	ch <- Views.At(float64(counts.Views))
	for i := range counts.Ops {
		o := &counts.Ops[i]
		for out := ops.Outcome(1); out < ops.NumOutcomes; out++ {
			ch <- Operations.At(float64(o.Outcomes[out]), o.Group, o.Op.String(), out.String())
		}
		ch <- OperationBytes.At(float64(o.Bytes), o.Group, o.Op.String())
		ch <- durations(o)
	}
}
