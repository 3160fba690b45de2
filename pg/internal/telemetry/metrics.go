// Package telemetry is what a member of a world reports about itself: Prometheus metrics, the flight recorder, and the card that
// `serry status` reads. The zero value of each type is switched off, and its methods do nothing.
package telemetry

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/http"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/mesh"
)

// MetricsConfig says where metrics are served.
type MetricsConfig struct {
	Rank   int
	Addr   string          // "host:port"; if empty, metrics are collected but not served
	Rejoin bool            // this process replaces another, so it goes on even if it cannot listen on Addr
	Over   <-chan struct{} // closed when the membership ends
	Flight http.Handler    // answers /debug/flight
	Log    *slog.Logger
}

// Metrics counts the events of a world and serves them to Prometheus.
type Metrics struct {
	cfg      MetricsConfig
	counters *metrics.Counters
	exporter *metrics.Exporter
	server   atomic.Pointer[metrics.Server]
	source   atomic.Pointer[func() metrics.Snapshot]
	gone     map[string]traffic // the traffic over links to members that have been lost, by kind of link
	closed   atomic.Bool
}

// Peer is what the metrics need to know of another member.
type Peer interface {
	Dead() bool
	Silent() bool
}

// traffic counts the bytes and reconnections of links.
type traffic struct{ in, out, reconnects int64 }

// portRetryInterval is the time between attempts to listen on a port that is in use.
const portRetryInterval = time.Second

// Start begins to count, and starts the server. Until Joined is called, the server reports that the process is not a member yet.
func (m *Metrics) Start(cfg MetricsConfig) error {
	m.cfg, m.counters, m.gone = cfg, &metrics.Counters{}, map[string]traffic{}
	m.exporter = metrics.New(m.snapshot)
	m.exporter.Handle("GET /debug/flight", cfg.Flight)
	if cfg.Addr == "" {
		return nil
	}
	err := m.serve()
	if err == nil || !cfg.Rejoin && !errors.Is(err, syscall.EADDRINUSE) {
		return err
	}
	// The process that this one replaces may still have the port, which is no reason to fail.
	cfg.Log.Warn("metrics are unavailable until the port is free", "err", err)
	go func() {
		defer bug.Caught()
		t := time.NewTicker(portRetryInterval)
		defer t.Stop()
		for m.serve() != nil {
			select {
			case <-t.C:
			case <-cfg.Over:
				return
			}
		}
	}()
	return nil
}

func (m *Metrics) serve() error {
	s, err := m.exporter.Serve(m.cfg.Addr)
	if err != nil {
		return err
	}
	m.server.Store(s)
	m.cfg.Log.Info("metrics", "url", "http://"+s.Addr()+"/metrics")
	if m.closed.Load() {
		m.Close()
	}
	return nil
}

// Close stops the server.
func (m *Metrics) Close() {
	m.closed.Store(true)
	if s := m.server.Swap(nil); s != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = s.Close(ctx)
	}
}

// Joined records that the process is a member. From now on, every scrape calls source.
func (m *Metrics) Joined(source func() metrics.Snapshot) { m.source.Store(&source) }

func (m *Metrics) snapshot() metrics.Snapshot {
	if source := m.source.Load(); source != nil {
		return (*source)()
	}
	return metrics.Snapshot{Slot: m.cfg.Rank, Down: "serry: not a member yet"}
}

// Gatherer returns the metrics, for a program that serves them itself.
func (m *Metrics) Gatherer() prometheus.Gatherer {
	if m.exporter == nil {
		return prometheus.Gatherers(nil)
	}
	return m.exporter.Gatherer()
}

// Addr returns where the server listens, or "".
func (m *Metrics) Addr() string {
	if s := m.server.Load(); s != nil {
		return s.Addr()
	}
	return ""
}

// Fill adds the counters to a snapshot, and the traffic of the current members and the lost ones. The caller must not run it at the same
// time as CountView, so that a scrape sees an epoch together with that epoch's counts.
func (m *Metrics) Fill(s *metrics.Snapshot, members []Peer) {
	links := maps.Clone(m.gone)
	for _, p := range members {
		addTraffic(links, p)
	}
	for kind, x := range links {
		s.Links = append(s.Links, metrics.Link{Kind: kind, Received: uint64(x.in), Sent: uint64(x.out), Reconnects: uint64(x.reconnects)})
	}
	s.Counts = m.counters.Read()
}

func addTraffic(links map[string]traffic, p Peer) {
	if p, ok := p.(*mesh.Peer); ok && p != nil {
		addStatus(links, p.Status())
	}
}

func addStatus(links map[string]traffic, s mesh.PeerStatus) {
	x := links[s.Link]
	links[s.Link] = traffic{x.in + s.In - s.RDMAIn, x.out + s.Out - s.RDMAOut, x.reconnects + int64(s.Reconnects)}
	if x := links["rdma"]; s.RDMAIn+s.RDMAOut > 0 {
		links["rdma"] = traffic{in: x.in + s.RDMAIn, out: x.out + s.RDMAOut}
	}
}

// CountView counts a view that is being installed. peer must return the link to a member of the previous view, or nil.
func (m *Metrics) CountView(in *fault.Install, peer func(fault.ID) Peer) {
	if m.counters == nil {
		return
	}
	back := 0
	for _, x := range in.Joined {
		if x.Inc > 1 {
			back++
		}
	}
	m.counters.View(len(in.Lost), back)
	for i, x := range in.Lost {
		p := peer(x.ID)
		addTraffic(m.gone, p)
		m.counters.Detected(causeOf(in.Causes[i], p != nil && (p.Dead() || p.Silent())))
	}
}

// Watch wraps a handler, which must also be a mesh.Refuser. The wrapper counts the deaths, silences and refusals that the mesh reports.
func (m *Metrics) Watch(h mesh.Handler) mesh.Handler { return evidenceCounter{h, m.counters} }

// causeOf returns the kind of evidence under which a loss is counted, or 0 if it is not counted. It is not counted if the rank left or
// aborted by itself or failed its probation, or if this process has already counted its death or silence.
func causeOf(c fault.Cause, seen bool) metrics.Cause {
	switch {
	case c == fault.CauseLeft || c == fault.CauseAbort, c == fault.CauseProbation || c == fault.CauseOutOfStep:
		return 0
	case c == fault.CauseLate:
		return metrics.Deadline
	case c == fault.CauseReplaced:
		return metrics.Replaced
	case c == fault.CauseLink:
		return metrics.Unreachable
	case c == fault.CauseSlow:
		return metrics.NoWord
	case seen:
		return 0
	case c == fault.CauseDied || c == fault.CauseSilent:
		return metrics.Voucher
	}
	return metrics.Told
}

type evidenceCounter struct {
	mesh.Handler
	counters *metrics.Counters
}

var deaths = map[mesh.Death]metrics.Cause{
	mesh.DeathMarked: metrics.RobustFutex, mesh.DeathExited: metrics.Pidfd, mesh.DeathUnplugged: metrics.EOF, mesh.DeathUnheard: metrics.EOF,
	mesh.DeathClosed: metrics.Goodbye, mesh.DeathReported: metrics.Launcher,
}

// Died implements mesh.Handler.
func (h evidenceCounter) Died(p *mesh.Peer) {
	h.counters.Detected(deaths[p.Death()])
	h.Handler.Died(p)
}

// Silent implements mesh.Handler.
func (h evidenceCounter) Silent(p *mesh.Peer) {
	h.counters.Detected(metrics.Heartbeat)
	h.Handler.Silent(p)
}

// Refused implements mesh.Refuser.
func (h evidenceCounter) Refused(p *mesh.Peer, why error) { h.Handler.(mesh.Refuser).Refused(p, why) }
