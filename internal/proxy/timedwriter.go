package proxy

import (
	"net/http"
	"sync"
	"time"
)

// writePiece is how much of an answer a client must accept within the limit.
const writePiece = 256 << 10

// timedWriter ends a response whose client does not accept a write in time. A write deadline cannot do that alone:
// under HTTP/2 it resets the stream even if nothing is being written.
type timedWriter struct {
	http.ResponseWriter
	control *http.ResponseController
	limit   time.Duration
	writing moment // when the write in progress began

	mu    sync.Mutex
	timer *time.Timer // nil once the handler has returned
}

func newTimedWriter(w http.ResponseWriter, limit time.Duration) *timedWriter {
	t := &timedWriter{ResponseWriter: w, control: http.NewResponseController(w), limit: limit}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(limit, t.check)
	return t
}

func (t *timedWriter) Write(b []byte) (written int, err error) {
	defer t.writing.clear()
	for {
		t.writing.set(time.Now())
		n, err := t.ResponseWriter.Write(b[written:min(len(b), written+writePiece)])
		written += n
		if err != nil || written == len(b) {
			return written, err
		}
	}
}

// FlushError and Unwrap serve http.ResponseController.
func (t *timedWriter) FlushError() error {
	t.writing.set(time.Now())
	defer t.writing.clear()
	return t.control.Flush()
}

func (t *timedWriter) Unwrap() http.ResponseWriter { return t.ResponseWriter }

func (t *timedWriter) check() {
	t.mu.Lock()
	defer t.mu.Unlock()
	left := t.limit
	if began := t.writing.get(); !began.IsZero() {
		left -= time.Since(began)
	}
	switch {
	case t.timer == nil:
	case left > 0:
		t.timer.Reset(left)
	default:
		_ = t.control.SetWriteDeadline(processStart)
	}
}

// end limits what the server writes after the handler has returned.
func (t *timedWriter) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer.Stop()
	t.timer = nil
	_ = t.control.SetWriteDeadline(time.Now().Add(t.limit))
}
