package gpu

import (
	"context"
	"fmt"
	"time"
)

// Mark is a point in a caller's stream: what the caller has queued there before a call. The host waits for it, so that a call
// which is given up has queued nothing that could touch the caller's memory later. The zero Mark has been reached.
type Mark struct {
	event   *Event
	reached bool
}

// Mark marks the present end of a caller's stream. It fails with ErrCapture if the stream is capturing a graph. The Mark must
// be released.
func (d *Device) Mark(stream uintptr) (Mark, error) {
	s := d.Stream(stream)
	if capturing, err := s.Capturing(); err != nil {
		return Mark{}, err
	} else if capturing {
		return Mark{}, ErrCapture
	}
	e, err := d.idleEvent()
	if err != nil {
		return Mark{}, err
	}
	m := Mark{event: e}
	if err := s.Record(e); err != nil {
		m.Release()
		return Mark{}, fmt.Errorf("cannot use stream %#x with memory on %v; is it a stream of another GPU? %w", stream, d, err)
	}
	return m, nil
}

func (d *Device) idleEvent() (*Event, error) {
	d.idle.Lock()
	defer d.idle.Unlock()
	n := len(d.idle.events)
	if n == 0 {
		return d.NewEvent()
	}
	e := d.idle.events[n-1]
	d.idle.events = d.idle.events[:n-1]
	return e, nil
}

// Reached reports whether the stream has passed the mark.
func (m *Mark) Reached() (_ bool, err error) {
	if m.event == nil {
		return true, nil
	}
	if !m.reached {
		m.reached, err = m.event.Done()
	}
	return m.reached, err
}

// ReachedWithin is Reached, but waits for up to d.
func (m *Mark) ReachedWithin(d time.Duration) (bool, error) {
	for wait := (Backoff{}); ; wait.Pause() {
		last := wait.Elapsed() > d
		if reached, err := m.Reached(); reached || err != nil || last {
			return reached, err
		}
	}
}

// Wait waits until the stream has passed the mark, ctx ends, or limit has passed.
func (m *Mark) Wait(ctx context.Context, limit time.Duration) error {
	for wait := (Backoff{}); ; wait.Pause() {
		waited := wait.Elapsed()
		if reached, err := m.Reached(); reached || err != nil {
			return err
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if waited > limit {
			return m.Late(limit)
		}
	}
}

// Late is the error of a mark that was not reached in time.
func (m *Mark) Late(limit time.Duration) error {
	return fmt.Errorf("the work queued on %v before the call has not finished within %v: %w", m.event.d, limit, context.DeadlineExceeded)
}

// Release makes m the zero Mark, which it may be already.
func (m *Mark) Release() {
	if m.event != nil {
		idle := &m.event.d.idle
		idle.Lock()
		idle.events = append(idle.events, m.event)
		idle.Unlock()
	}
	*m = Mark{}
}
