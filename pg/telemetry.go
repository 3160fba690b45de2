package pg

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Metrics is what this process tells Prometheus, for who serves it together with metrics of his own (Config.Metrics). It is
// empty where nobody has asked for metrics.
func (w *World) Metrics() prometheus.Gatherer { return w.metrics.Gatherer() }

// MetricsAddr is where this process answers Prometheus, "" if it does not.
func (w *World) MetricsAddr() string { return w.metrics.Addr() }

// Dump writes the last operations of each group to a directory, and returns the paths of the files: one for
// `python -m torch.distributed.flight_recorder.fr_trace DIR`, which wants those of all ranks, and one with a line of JSON
// for each operation. Who runs the program can ask for them at /debug/flight of Config.MetricsAddr.
func (w *World) Dump(dir string) (paths []string, err error) { return w.recorder.Write(dir) }

// startMetrics begins to count, if that is asked for.
func (w *World) startMetrics() error {
	if w.cfg.MetricsAddr == "" && !w.cfg.Metrics {
		return nil
	}
	return w.metrics.Start(telemetry.MetricsConfig{
		Rank: w.cfg.Rank, Addr: w.cfg.MetricsAddr, Rejoin: w.cfg.Rejoin, Over: w.isOver, Flight: &w.recorder, Log: w.log,
	})
}

// reportMember starts the telemetry that needs to know who this process is.
func (w *World) reportMember() {
	if w.cfg.Operations > 0 {
		w.recorder.Start(telemetry.RecorderConfig{
			Flight: flight.Config{Rank: w.worldRank, Incarnation: w.inc, World: worldID, Entries: w.cfg.Operations, Origin: time.Now().Add(-w.ground.Now())},
			World:  w.identity.World, DumpDir: w.cfg.DumpDir, Log: w.log, Guard: w.guard,
		})
	}
	w.metrics.Joined(w.snapshot)
}

func (w *World) stopTelemetry() {
	w.recorder.Wait()
	w.metrics.Close()
	w.launcher.Close()
}

// snapshot is this process as a scrape shows it, between two views.
func (w *World) snapshot() metrics.Snapshot {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := metrics.Snapshot{Slot: w.worldRank, Incarnation: w.inc, Epoch: w.views.current().Epoch, Active: len(w.views.current().Members), Size: w.views.current().Size, Capacity: w.views.current().Capacity}
	s.MissingExperts = int(w.missingExperts.Load())
	s.Waited, s.WaitedFor = w.card.WaitTotals()
	if err := w.overErr(); err != nil {
		s.Down = err.Error()
	} else {
		s.QuorumWait, _, _ = w.agent.QuorumWait()
	}
	for _, g := range w.groups.all() {
		if !g.closedHere.Load() {
			s.Groups++
			s.InFlight += max(int(g.queue.issued())-int(g.comm.Done()), 0)
		}
	}
	var members []telemetry.Peer
	for _, p := range w.peers {
		members = append(members, p)
	}
	w.metrics.Fill(&s, members)
	return s
}
