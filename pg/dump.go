package pg

import (
	"fmt"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/flight"
)

const (
	dumpEvery = 10 * time.Second // at most, while this process is a member; so long the next one waits for the last
	dumpWait  = time.Second      // for a dump, before an error is returned without it
	dumpsKept = 16               // changes of a view whose dumps stay in the directory
)

var errDumpHangs = fmt.Errorf("the previous flight recorder dump is still unwritten after %v: check the disk", dumpEvery)

// dumps writes the last operations to disk when something has gone wrong that they may explain.
type dumps struct {
	at  time.Duration // of the last; the loop's own
	now atomic.Pointer[chan struct{}]
}

// Dump writes the last operations of each group to a directory, and returns the paths of the files: one for
// `python -m torch.distributed.flight_recorder.fr_trace DIR`, which wants those of all ranks, and one with a line of JSON
// for each operation. Who runs the program can ask for them at /debug/flight of Config.MetricsAddr.
func (w *World) Dump(dir string) (paths []string, err error) {
	if w.watch.recorder == nil {
		return nil, fmt.Errorf("serry: the flight recorder is off (Config.Operations)")
	}
	return w.watch.recorder.State().Dump(dir, "")
}

// dump writes what led to the view of that epoch, so that the dumps of all who tell of the same lie together. last: it ends
// this process's membership. It runs on the loop, and does not wait.
func (w *World) dump(epoch uint64, last bool) {
	d, now := &w.watch.dumps, w.ground.Now()
	if w.watch.recorder == nil || w.cfg.DumpDir == "" || !last && d.at != 0 && now-d.at < dumpEvery {
		return
	}
	d.at = now
	state := w.watch.recorder.State() // before the view ends or moves what was under way
	done := make(chan struct{})
	before := d.now.Swap(&done)
	go func() {
		defer bug.Caught()
		defer w.guard()
		defer close(done)
		dir := filepath.Join(w.cfg.DumpDir, fmt.Sprintf("world-%x.epoch-%d", w.identity.world[:4], epoch))
		err := errDumpHangs
		if before == nil || ends(*before, dumpEvery) {
			_, err = state.Dump(dir, "")
		}
		if err != nil {
			w.log.Warn("cannot write the flight recorder dump", "dir", dir, "err", err)
			return
		}
		w.log.Warn("wrote the flight recorder dump", "dir", dir)
		flight.Prune(w.cfg.DumpDir, "world-*.epoch-*", dumpsKept)
	}()
}

// wait waits for a dump that is being written: who gets an error may end the process.
func (d *dumps) wait() {
	if ch := d.now.Load(); ch != nil && !isClosed(*ch) {
		ends(*ch, dumpWait)
	}
}

// ends waits until done is closed, at most so long, and says whether it is.
func ends(done <-chan struct{}, within time.Duration) bool {
	t := time.NewTimer(within)
	defer t.Stop()
	select {
	case <-done:
		return true
	case <-t.C:
		return false
	}
}

// worthDump says that a view came of something that the operations before it may explain: a rank was late for one, or a
// group is failed for good. Who has died says nothing by them.
func worthDump(in *fault.Install) bool {
	for _, c := range in.Causes {
		if c == fault.CauseLate {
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
