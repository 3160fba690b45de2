package gpu

import (
	"context"
	"fmt"
	"time"
)

// Mark is a point in a caller's stream, after the work that the caller queued there before it called serry. The host waits for the mark
// instead of queueing work behind it, so that an abandoned call leaves nothing that could touch the caller's memory later. The zero Mark
// counts as reached.
type Mark struct {
	event   *Event
	reached bool
	since   time.Time // the time of the first query
}

// Mark marks the present end of a caller's stream. It fails with ErrCapture if the stream is capturing a graph. The Mark must
// be released.
func (d *Device) Mark(stream uintptr) (Mark, error) {
	e, err := d.idleEvent()
	if err != nil {
		return Mark{}, err
	}
	m := Mark{event: e}
	if _, err := d.submit([]command{{op: uint64(opMark), a: uint64(stream), b: e.handle}}, nil, poll{}); err != nil {
		m.Release()
		return Mark{}, err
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
func (m *Mark) Reached() (bool, error) { return m.ReachedWithin(0) }

// ReachedWithin is like Reached, but waits for up to d.
func (m *Mark) ReachedWithin(d time.Duration) (_ bool, err error) {
	if m.event == nil || m.reached {
		return true, nil
	}
	if m.since.IsZero() {
		m.since = time.Now()
	}
	m.reached, err = m.event.Poll(m.since, d)
	return m.reached, err
}

// Wait waits until the stream has passed the mark, ctx ends, or limit has passed.
func (m *Mark) Wait(ctx context.Context, limit time.Duration) error {
	for start := time.Now(); ; {
		waited := time.Since(start) // read before the query, in case the process is suspended in between
		if reached, err := m.ReachedWithin(min(PollSlice, limit)); reached || err != nil {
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

// Late returns the error for a mark that was not reached within limit.
func (m *Mark) Late(limit time.Duration) error {
	return fmt.Errorf("the work queued on %v before the call has not finished within %v: %w", m.event.d, limit, context.DeadlineExceeded)
}

// Release keeps the mark's event for reuse, and resets m to the zero Mark. It does nothing if m is zero already.
func (m *Mark) Release() {
	if m.event != nil {
		idle := &m.event.d.idle
		idle.Lock()
		idle.events = append(idle.events, m.event)
		idle.Unlock()
	}
	*m = Mark{}
}

// Check asks the driver whether the context has an error, such as a sticky error caused by the program's own calls.
func (d *Device) Check() error {
	e, err := d.NewEvent()
	if err != nil {
		return err
	}
	defer e.Close()
	_, err = e.Poll(time.Now(), 0)
	return err
}
