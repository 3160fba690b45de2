package executor

import (
	"context"
	"fmt"
	"runtime"
	"time"

	"github.com/serry-project/serry/internal/gpu"
)

// Mark is a point in a caller's stream: what the caller has queued there before a call. The host waits for it, so that a call
// which is given up has queued nothing that could touch the caller's memory later.
type Mark struct {
	pool    *Pool
	event   *gpu.Event
	reached bool
}

// Mark marks the present end of a caller's stream. It fails with gpu.ErrCapture if the stream is capturing a graph. The Mark must
// be released.
func (p *Pool) Mark(stream uintptr) (Mark, error) {
	s := p.Device.Stream(stream)
	if capturing, err := s.Capturing(); err != nil {
		return Mark{}, err
	} else if capturing {
		return Mark{}, gpu.ErrCapture
	}
	e, err := p.event()
	if err != nil {
		return Mark{}, err
	}
	m := Mark{pool: p, event: e}
	if err := s.Record(e); err != nil {
		m.Release()
		return Mark{}, fmt.Errorf("cannot use stream %#x with memory on %v; is it a stream of another GPU? %w", stream, p.Device, err)
	}
	return m, nil
}

// Reached reports whether the stream has passed the mark.
func (m *Mark) Reached() (_ bool, err error) {
	if !m.reached {
		m.reached, err = m.event.Done()
	}
	return m.reached, err
}

// ReachedWithin is Reached, but waits for up to d.
func (m *Mark) ReachedWithin(d time.Duration) (bool, error) {
	for wait := (backoff{}); ; wait.pause() {
		last := wait.elapsed() > d
		if reached, err := m.Reached(); reached || err != nil || last {
			return reached, err
		}
	}
}

// Wait waits until the stream has passed the mark, ctx ends, or limit has passed.
func (m *Mark) Wait(ctx context.Context, limit time.Duration) error {
	for wait := (backoff{}); ; {
		waited := wait.elapsed()
		if reached, err := m.Reached(); reached || err != nil {
			return err
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if waited > limit {
			return m.Late(limit)
		}
		wait.pause()
	}
}

// Late is the error of a mark that was not reached in time.
func (m *Mark) Late(limit time.Duration) error {
	return fmt.Errorf("the work queued on %v before the call has not finished within %v: %w", m.pool.Device, limit, context.DeadlineExceeded)
}

// Release makes m the zero Mark, which it may be already.
func (m *Mark) Release() {
	if m.event != nil {
		m.pool.recycle(m.event)
	}
	*m = Mark{}
}

// backoff paces the polling of an event.
type backoff struct{ start time.Time }

func (b *backoff) elapsed() time.Duration {
	if b.start.IsZero() {
		b.start = time.Now()
	}
	return time.Since(b.start)
}

func (b *backoff) pause() {
	const spinFor, longestSleep = 200 * time.Microsecond, time.Millisecond
	if waited := b.elapsed(); waited < spinFor {
		runtime.Gosched()
	} else {
		time.Sleep(min(waited/8, longestSleep))
	}
}
