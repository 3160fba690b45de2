package pg

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/observe/exits"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// observers holds everything that reports on a process to the outside. None of it influences an operation. Each observer does nothing
// until it has been started, and any goroutine may use it afterwards.
type observers struct {
	metrics  telemetry.Metrics  // for Prometheus
	recorder telemetry.Recorder // the flight recorder
	card     telemetry.Card     // the shared memory that `serry status` reads
	launcher *exits.Client      // nil: no launcher reports this process's exit
	events   events             // for World.Events

	unwatchKey func() // nil before the mesh is open

	slowdowns telemetry.Slowdowns // used only by the lowest member

	missing struct {
		sync.Mutex
		inSteps, inRepairs int
	}
	missingExperts atomic.Int64 // the experts without a live replica

	expertsOnOneRank, expertsOnOneHost atomic.Int64 // those with live replicas on at most one, summed over all buffers
}

// countMissing adds to what the buffers' steps and the repairers have found missing. Both may see the same experts.
func (o *observers) countMissing(inSteps, inRepairs int) {
	m := &o.missing
	m.Lock()
	defer m.Unlock()
	m.inSteps, m.inRepairs = m.inSteps+inSteps, m.inRepairs+inRepairs
	o.missingExperts.Store(int64(max(m.inSteps, m.inRepairs)))
	o.card.MissingExperts(max(m.inSteps, m.inRepairs))
}

// startMetrics starts collecting metrics, if cfg asks for them. ended is closed when the membership ends.
func (o *observers) startMetrics(cfg *Config, ended <-chan struct{}) error {
	if cfg.MetricsAddr == "" && !cfg.Metrics {
		return nil
	}
	return o.metrics.Start(telemetry.MetricsConfig{
		Rank: cfg.Rank, Addr: cfg.MetricsAddr, Rejoin: cfg.Rejoin, Over: ended, Flight: &o.recorder, Log: cfg.Log,
	})
}

// showView tells `serry status` and the launcher of a new view.
func (o *observers) showView(self fault.ID, in *fault.Install) {
	o.card.View(self, in)
	o.launcher.SetMembers(in.View.Members)
}

// showKey tells `serry status` and the launcher of the world's key after a change of the secret.
func (o *observers) showKey() {
	o.card.Rekey()
	o.launcher.Rekey()
}

// showEnd tells the program and `serry status` that the membership has ended with err.
func (o *observers) showEnd(epoch uint64, err error) {
	o.events.put(Event{Epoch: epoch, Why: err.Error(), Over: true, At: time.Now()})
	o.card.Over(err)
}

// watchEvents counts the end of the membership as reported once the program has taken it from World.Events.
func (o *observers) watchEvents() {
	switch {
	case !o.card.IsUnreported():
	case len(o.events.ch) == 0:
		o.card.Unreported(false)
	default:
		time.AfterFunc(100*time.Millisecond, o.watchEvents)
	}
}

// close waits until the flight recorder has written its dump, if it is writing one, and stops the observers.
func (o *observers) close() {
	if o.unwatchKey != nil {
		o.unwatchKey()
	}
	o.card.Unreported(false)
	o.recorder.Wait()
	o.metrics.Close()
	o.launcher.Close()
}

// startRecorder starts the flight recorder, if the Config asks for one. The process's rank and incarnation must be known.
func (p *process) startRecorder() {
	if p.cfg.Operations > 0 {
		p.obs.recorder.Start(telemetry.RecorderConfig{
			Flight: flight.Config{Rank: p.rank, Incarnation: p.inc, World: worldID, Entries: p.cfg.Operations, Origin: time.Now().Add(-p.ground.Now())},
			World:  p.identity.World, DumpDir: p.cfg.DumpDir, Log: p.log, Guard: p.guard,
		})
	}
}
