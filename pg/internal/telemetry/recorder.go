package telemetry

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/pg/internal/flight"
)

const (
	dumpEvery = 10 * time.Second // minimum time between a member's dumps; also how long a dump waits for the previous one
	dumpWait  = time.Second      // how long the return of an error waits for a dump
	dumpsKept = 16               // number of view changes whose dumps are kept
)

var errDumpHangs = fmt.Errorf("the previous flight recorder dump is still unwritten after %v: check the disk", dumpEvery)

// RecorderConfig describes the flight recorder of a member.
type RecorderConfig struct {
	Flight  flight.Config
	World   [16]byte
	DumpDir string // empty: no automatic dumps
	Log     *slog.Logger
	Guard   func() // every goroutine that the recorder starts defers this, to handle a panic
}

// Recorder remembers the last operations of each group, and writes them to disk when they may explain a failure.
type Recorder struct {
	cfg     RecorderConfig
	flight  atomic.Pointer[flight.Recorder]
	dumped  time.Duration                 // when the last dump began; owned by the event loop
	writing atomic.Pointer[chan struct{}] // closed when that dump has ended
}

// Start switches the recorder on.
func (r *Recorder) Start(cfg RecorderConfig) {
	r.cfg = cfg
	r.flight.Store(flight.New(cfg.Flight))
}

// Write writes the operations to a directory, and returns the paths of the files.
func (r *Recorder) Write(dir string) (paths []string, err error) {
	rec := r.flight.Load()
	if rec == nil {
		return nil, errors.New("serry: the flight recorder is off (Config.Operations)")
	}
	return rec.State().Dump(dir, "")
}

// Dump starts writing the operations that led to the view of an epoch, into a directory that has the same name on all ranks. last means
// that the view ends this process's membership. Dump runs on the event loop, and does not wait.
func (r *Recorder) Dump(epoch uint64, last bool, now time.Duration) {
	rec := r.flight.Load()
	if rec == nil || r.cfg.DumpDir == "" || !last && r.dumped != 0 && now-r.dumped < dumpEvery {
		return
	}
	r.dumped = now
	state := rec.State() // take the snapshot now, before the view change ends or restarts the operations in flight
	done := make(chan struct{})
	before := r.writing.Swap(&done)
	go func() {
		defer bug.Caught()
		defer r.cfg.Guard()
		defer close(done)
		dir := filepath.Join(r.cfg.DumpDir, fmt.Sprintf("world-%x.epoch-%d", r.cfg.World[:4], epoch))
		err := errDumpHangs
		if before == nil || closedWithin(*before, dumpEvery) {
			_, err = state.Dump(dir, "")
		}
		if err != nil {
			r.cfg.Log.Warn("cannot write the flight recorder dump", "dir", dir, "err", err)
			return
		}
		r.cfg.Log.Warn("wrote the flight recorder dump", "dir", dir)
		flight.Prune(r.cfg.DumpDir, "world-*.epoch-*", dumpsKept)
	}()
}

// Wait waits for a dump that is being written. Callers use it before they return an error to the program, which may then exit.
func (r *Recorder) Wait() {
	if ch := r.writing.Load(); ch != nil {
		select {
		case <-*ch:
		default:
			closedWithin(*ch, dumpWait)
		}
	}
}

// closedWithin reports whether done is closed within the given time.
func closedWithin(done <-chan struct{}, within time.Duration) bool {
	t := time.NewTimer(within)
	defer t.Stop()
	select {
	case <-done:
		return true
	case <-t.C:
		return false
	}
}

// WorthDump reports whether the recorded operations may explain a view change: a rank was late for one, a joiner called a wrong one,
// or a group has failed permanently. The operations say nothing about why a process died, so a death is not worth a dump.
func WorthDump(in *fault.Install) bool {
	for _, c := range in.Causes {
		if c == fault.CauseLate || c == fault.CauseProbation || c == fault.CauseOutOfStep {
			return true
		}
	}
	for _, c := range in.Cuts {
		if c.Fail != "" {
			return true
		}
	}
	return false
}

// ServeHTTP serves /debug/flight: the last operations as lines of JSON, or with ?format=torch, in the format of torch's analyser.
func (r *Recorder) ServeHTTP(out http.ResponseWriter, req *http.Request) {
	rec := r.flight.Load()
	if rec == nil {
		http.Error(out, "no flight recorder data: this process has not joined yet, or the recorder is off", http.StatusNotFound)
		return
	}
	state := rec.State()
	write, kind := state.WriteJSON, "application/x-ndjson"
	switch f := req.URL.Query().Get("format"); f {
	case "", "json":
	case "torch":
		write, kind = state.WriteTorch, "application/octet-stream"
		out.Header().Set("Content-Disposition", fmt.Sprintf("attachment; filename=%s%d", flight.DefaultPrefix, r.cfg.Flight.Rank))
	default:
		http.Error(out, fmt.Sprintf("unknown format %q: want json or torch", f), http.StatusBadRequest)
		return
	}
	out.Header().Set("Content-Type", kind)
	if err := write(out); err != nil {
		r.cfg.Log.Info("could not send the flight recorder dump to the client", "err", err)
	}
}
