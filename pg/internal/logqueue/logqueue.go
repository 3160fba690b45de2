// Package logqueue keeps a log's stalled reader from blocking the event loop, which would stop failure detection.
package logqueue

import (
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

const (
	maxWait  = 100 * time.Millisecond // how long Write waits for its line; well below the heartbeat limit
	maxLines = 1024
)

// Writer writes lines from a goroutine that runs only while some are queued. Write normally returns when its line has been written, so a
// process that exits right afterwards loses nothing. After one wait in vain, it only queues lines until the reader has caught up. Lines
// beyond maxLines are dropped, and counted in the log. Any goroutine may call it.
type Writer struct {
	to io.Writer

	mu      sync.Mutex
	queue   [][]byte
	dropped int
	drained chan struct{} // closed when the goroutine ends; nil if none runs
	stalled bool
}

// New returns a Writer to w.
func New(w io.Writer) *Writer { return &Writer{to: w} }

// Write implements io.Writer, and never fails.
func (w *Writer) Write(line []byte) (int, error) {
	drained, stalled := w.add(line)
	if stalled {
		return len(line), nil
	}
	select {
	case <-drained:
	case <-time.After(maxWait):
		w.mu.Lock()
		w.stalled = w.stalled || w.drained == drained
		w.mu.Unlock()
	}
	return len(line), nil
}

func (w *Writer) add(line []byte) (drained chan struct{}, stalled bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.queue) < maxLines {
		w.queue = append(w.queue, slices.Clone(line))
	} else {
		w.dropped++
	}
	if w.drained == nil {
		w.drained = make(chan struct{})
		go w.drain()
	}
	return w.drained, w.stalled
}

func (w *Writer) drain() {
	defer bug.Caught()
	for lines := w.take(); lines != nil; lines = w.take() {
		for _, line := range lines {
			_, _ = w.to.Write(line)
		}
	}
}

// take returns the queued lines. If there are none, the goroutine must end.
func (w *Writer) take() (lines [][]byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	lines, w.queue = w.queue, nil
	if w.dropped > 0 {
		lines = append(lines, fmt.Appendf(nil, "serry: dropped %d log lines, because the log was not being read\n", w.dropped))
		w.dropped = 0
	}
	if lines == nil {
		close(w.drained)
		w.drained, w.stalled = nil, false
	}
	return lines
}
