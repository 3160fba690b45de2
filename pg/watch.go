package pg

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/flight"
	"github.com/serry-project/serry/internal/metrics"
	"github.com/serry-project/serry/mesh"
)

// watch is what a process tells people of itself: counts for Prometheus, if somebody asks for them, and the last operations
// of each group.
type watch struct {
	counters *metrics.Counters // nil: nobody has asked for metrics
	exporter *metrics.Exporter // the same
	server   atomic.Pointer[metrics.Server]
	recorder *flight.Recorder   // nil: off, or not a member yet
	begun    atomic.Bool        // this process is a member, or was
	gone     map[string]traffic // over links to those who are lost, by kind; guarded by World.mu
	dumps    dumps
	closed   atomic.Bool
}

// traffic is what went over links.
type traffic struct{ in, out, reconnects int64 }

// count begins to count, if that is asked for. The server answers while the process still joins, and says so.
func (w *World) count() error {
	if w.cfg.MetricsAddr == "" && !w.cfg.Metrics {
		return nil
	}
	w.watch.counters, w.watch.gone = &metrics.Counters{}, map[string]traffic{}
	w.watch.exporter = metrics.New(w.snapshot)
	w.watch.exporter.Handle("GET /debug/flight", http.HandlerFunc(w.serveOperations))
	if w.cfg.MetricsAddr == "" {
		return nil
	}
	err := w.serve()
	if err == nil || !w.cfg.Rejoin && !errors.Is(err, syscall.EADDRINUSE) {
		return err
	}
	// The process that this one replaces may live, or end just now, and have the port: nobody is refused for that.
	w.log.Warn("metrics are unavailable until the port is free", "err", err)
	go func() {
		defer bug.Caught()
		t := time.NewTicker(portAgain)
		defer t.Stop()
		for w.serve() != nil {
			select {
			case <-t.C:
			case <-w.isOver:
				return
			}
		}
	}()
	return nil
}

const portAgain = time.Second

func (w *World) serve() error {
	s, err := w.watch.exporter.Serve(w.cfg.MetricsAddr)
	if err != nil {
		return err
	}
	w.watch.server.Store(s)
	w.log.Info("metrics", "url", "http://"+s.Addr()+"/metrics")
	if w.watch.closed.Load() {
		w.unwatch()
	}
	return nil
}

// unwatch ends what watch has begun.
func (w *World) unwatch() {
	w.watch.closed.Store(true)
	w.watch.dumps.wait()
	if s := w.watch.server.Swap(nil); s != nil {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = s.Close(ctx)
	}
}

// remember makes the recorder, when it is known who this process is.
func (w *World) remember() {
	if w.cfg.Operations > 0 {
		w.watch.recorder = flight.New(flight.Config{
			Rank: w.slot, Incarnation: w.inc, World: worldID, Entries: w.cfg.Operations, Origin: time.Now().Add(-w.ground.Now()),
		})
	}
	w.watch.begun.Store(true)
}

// Metrics is what this process tells Prometheus, for who serves it together with metrics of his own (Config.Metrics). It is
// empty where nobody has asked for metrics.
func (w *World) Metrics() prometheus.Gatherer {
	if w.watch.exporter == nil {
		return prometheus.Gatherers(nil)
	}
	return w.watch.exporter.Gatherer()
}

// MetricsAddr is where this process answers Prometheus, "" if it does not.
func (w *World) MetricsAddr() string {
	if s := w.watch.server.Load(); s != nil {
		return s.Addr()
	}
	return ""
}

// snapshot is this process as a scrape shows it, between two views.
func (w *World) snapshot() metrics.Snapshot {
	s := metrics.Snapshot{Slot: w.cfg.Rank}
	if !w.watch.begun.Load() {
		s.Down = "serry: not a member yet"
		return s
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	s.Slot, s.Incarnation = w.slot, w.inc
	s.Epoch, s.Active, s.Size, s.Capacity = w.view.Epoch, len(w.view.Members), w.view.Size, w.view.Capacity
	if err := w.overErr(); err != nil {
		s.Down = err.Error()
	}
	for _, g := range w.groups {
		if !g.retired.Load() {
			s.Groups++
			s.InFlight += max(int(g.issued.Load())-int(g.comm.Done()), 0)
		}
	}
	links := map[string]traffic{}
	for kind, x := range w.watch.gone {
		links[kind] = x
	}
	for _, p := range w.members {
		addTraffic(links, p)
	}
	for kind, x := range links {
		s.Links = append(s.Links, metrics.Link{Kind: kind, Received: uint64(x.in), Sent: uint64(x.out), Reconnects: uint64(x.reconnects)})
	}
	s.Counts = w.watch.counters.Read()
	return s
}

func addTraffic(links map[string]traffic, p Peer) {
	if p, ok := p.(*mesh.Peer); ok && p != nil {
		s := p.Status()
		x := links[s.Link]
		links[s.Link] = traffic{x.in + s.In, x.out + s.Out, x.reconnects + int64(s.Reconnects)}
	}
}

// countView counts a view that is being installed. The caller holds w.mu: who sees the epoch sees what came with it.
func (w *World) countView(in *fault.Install) {
	if w.watch.counters == nil {
		return
	}
	back := 0
	for _, m := range in.Joined {
		if m.Inc > 1 {
			back++
		}
	}
	w.watch.counters.View(len(in.Lost), back)
	for i, m := range in.Lost {
		p := w.members[m.ID]
		addTraffic(w.watch.gone, p)
		w.watch.counters.Detected(causeOf(in.Causes[i], p != nil && (p.Dead() || p.Silent())))
	}
}

// causeOf is the evidence that a loss adds to what this process has counted when it saw it; 0: none, or the rank went by
// itself.
func causeOf(c fault.Cause, seen bool) metrics.Cause {
	switch {
	case c == fault.CauseLeft || c == fault.CauseAbort:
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

// watched is the agent as a mesh.Handler, and counts the evidence that the mesh has.
type watched struct {
	mesh.Handler
	counters *metrics.Counters
}

var deaths = map[mesh.Death]metrics.Cause{
	mesh.DeathMarked: metrics.RobustFutex, mesh.DeathExited: metrics.Pidfd, mesh.DeathUnplugged: metrics.EOF, mesh.DeathUnheard: metrics.EOF,
	mesh.DeathClosed: metrics.Goodbye,
}

// Died implements mesh.Handler.
func (h watched) Died(p *mesh.Peer) {
	h.counters.Detected(deaths[p.Death()])
	h.Handler.Died(p)
}

// Silent implements mesh.Handler.
func (h watched) Silent(p *mesh.Peer) {
	h.counters.Detected(metrics.Heartbeat)
	h.Handler.Silent(p)
}

// Refused implements mesh.Refuser.
func (h watched) Refused(p *mesh.Peer, why error) { h.Handler.(mesh.Refuser).Refused(p, why) }

// serveOperations answers /debug/flight: the last operations, as lines of JSON or (?format=torch) as torch's analyser wants
// them.
func (w *World) serveOperations(out http.ResponseWriter, r *http.Request) {
	if !w.watch.begun.Load() || w.watch.recorder == nil {
		http.Error(out, "no flight recorder data: this process has not joined yet, or the recorder is off", http.StatusNotFound)
		return
	}
	state := w.watch.recorder.State()
	write, kind := state.WriteJSON, "application/x-ndjson"
	switch f := r.URL.Query().Get("format"); f {
	case "", "json":
	case "torch":
		write, kind = state.WriteTorch, "application/octet-stream"
		out.Header().Set("Content-Disposition", fmt.Sprintf("attachment; filename=%s%d", flight.DefaultPrefix, w.slot))
	default:
		http.Error(out, fmt.Sprintf("unknown format %q: want json or torch", f), http.StatusBadRequest)
		return
	}
	out.Header().Set("Content-Type", kind)
	if err := write(out); err != nil {
		w.log.Info("could not send the flight recorder dump to the client", "err", err)
	}
}
