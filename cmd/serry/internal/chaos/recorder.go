package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
)

// recorder writes this process's history to a file. Each event takes one write(2) without buffering, so a kill loses none.
type recorder struct {
	mu   sync.Mutex
	file *os.File
	buf  []byte
	err  error
}

func newRecorder(path string) (*recorder, error) {
	f, err := create(path)
	return &recorder{file: f}, err
}

// create creates a file to which the process appends until it is killed.
func create(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL|os.O_APPEND, 0o600)
	if err != nil {
		return nil, fmt.Errorf("chaos: cannot record the history: %w", err)
	}
	return f, nil
}

// put writes an event. It sets the event's time if that is 0.
func (r *recorder) put(e *history.Event) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e.Time == 0 {
		e.Time = harness.Mono()
	}
	r.buf = e.AppendJSON(r.buf[:0])
	if _, err := r.file.Write(r.buf); err != nil {
		r.err = errors.Join(r.err, err)
	}
}

// outcome converts an operation's error into the outcome and the details of an event.
func outcome(err error, local bool, e *history.Event) {
	var lost *pg.RankLost
	var source *collectives.ErrSourceLost
	var failed *pg.GroupFailed
	switch {
	case err == nil:
		e.Outcome = history.OK
		return
	case errors.As(err, &lost):
		e.Outcome, e.Epoch = history.RankLost, lost.Epoch
		for _, s := range lost.Slots {
			e.Set.Add(s)
		}
	case errors.As(err, &source):
		e.Outcome, e.Epoch = history.SourceLost, source.Epoch
	case errors.As(err, &failed):
		e.Outcome, e.Epoch, e.Why = history.Failed, failed.Epoch, failed.Reason
		return
	case errors.Is(err, pg.ErrFailed):
		e.Outcome = history.Failed
	case local && errors.Is(err, context.DeadlineExceeded):
		e.Outcome = history.Late
		return // the text has a time and a count of bytes, which differ between the two ends
	default:
		e.Outcome = ending(err)
	}
	e.Why = err.Error()
}

// ending returns the outcome of a process that ends with an error.
func ending(err error) history.Outcome {
	switch {
	case errors.Is(err, pg.ErrEvicted):
		return history.Evicted
	case errors.Is(err, pg.ErrNoQuorum):
		return history.NoQuorum
	case errors.Is(err, pg.ErrAllGone):
		return history.AllGone
	case errors.Is(err, pg.ErrClosed):
		return history.ClosedHere
	}
	return history.Other
}

// signalFile holds the times at which a process has killed and stopped itself. The parent cannot observe those precisely.
type signalFile struct{ file *os.File }

const signalFileBytes = 16 // the time of the kill, then that of the stop; 8 bytes each

func createSignalFile(path string) (*signalFile, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, err
	}
	_, err = f.Write(make([]byte, signalFileBytes))
	return &signalFile{f}, err
}

func (g *signalFile) note(at int64) {
	b := binary.LittleEndian.AppendUint64(nil, uint64(harness.Mono()))
	_, _ = g.file.WriteAt(b, at)
}

// readSignalFile returns the times of a signalFile. A time is 0 if that has not happened.
func readSignalFile(path string) (killed, stopped int64) {
	b, err := os.ReadFile(path)
	if err != nil || len(b) != signalFileBytes {
		return 0, 0
	}
	return int64(binary.LittleEndian.Uint64(b)), int64(binary.LittleEndian.Uint64(b[8:]))
}
