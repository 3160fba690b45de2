package pg

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/internal/observe/metrics"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Metrics returns this process's Prometheus metrics, for a program that serves them with its own (Config.Metrics). It is empty unless
// Config.Metrics or Config.MetricsAddr is set.
func (w *World) Metrics() prometheus.Gatherer { return w.proc.obs.metrics.Gatherer() }

// MetricsAddr returns the address at which this process serves metrics, or "".
func (w *World) MetricsAddr() string { return w.proc.obs.metrics.Addr() }

// Dump writes the last operations of each group to a directory, and returns the paths of the files. One is for `python -m
// torch.distributed.flight_recorder.fr_trace DIR`, which needs the files of all ranks. The other has a line of JSON for each operation.
// The operations are also served at /debug/flight on Config.MetricsAddr.
func (w *World) Dump(dir string) (paths []string, err error) { return w.proc.obs.recorder.Write(dir) }

// snapshot returns this process's state for a scrape. It holds w.mu, so all values belong to one view.
func (w *World) snapshot() metrics.Snapshot {
	w.mu.Lock()
	defer w.mu.Unlock()
	v := w.views.current()
	s := metrics.Snapshot{Slot: w.proc.rank, Incarnation: w.proc.inc, Epoch: v.Epoch, Active: len(v.Members), Size: v.Size, Capacity: v.Capacity}
	s.MissingExperts = int(w.proc.obs.missingExperts.Load())
	s.ExpertsOnOneRank = int(w.proc.obs.expertsOnOneRank.Load())
	s.ExpertsOnOneHost = int(w.proc.obs.expertsOnOneHost.Load())
	s.Waited, s.WaitedFor = w.proc.obs.card.WaitTotals()
	s.Slowdowns = w.proc.obs.slowdowns.Culprits(w.proc.ground.Now())
	if work := w.proc.obs.card.Work(); work != nil {
		s.ExpertRows, s.ExpertTime = work.Totals()
	}
	if err := w.proc.overErr(); err != nil {
		s.Down = err.Error()
	} else {
		s.QuorumWait, _, _ = w.proc.agent.QuorumWait()
	}
	for _, g := range w.groups.all() {
		if !g.closedHere.Load() {
			s.Groups++
			s.InFlight += max(int(g.driver.issued())-int(g.comm.Done()), 0)
		}
	}
	var members []telemetry.Peer
	for _, p := range w.peers.all() {
		members = append(members, p)
	}
	w.proc.obs.metrics.Fill(&s, members)
	return s
}
