package gpu

import (
	"context"
	"fmt"
	"time"
)

// PollSlice is how long a wait polls inside the driver before it returns to Go and checks its deadline.
const PollSlice = 10 * time.Millisecond

// Event marks a point in a stream. An event that has never been recorded counts as complete.
type Event struct {
	d      *Device
	handle uint64
}

// NewEvent creates an event without timing.
func (d *Device) NewEvent() (*Event, error) {
	r, err := d.call(opNewEvent, nil)
	if err != nil {
		return nil, err
	}
	return &Event{d, r.v[0]}, nil
}

// Close destroys the event, which may be nil. Waits for the event that streams have already queued stay in effect.
func (e *Event) Close() {
	if e != nil && e.handle != 0 {
		_ = e.d.do(opCloseEvent, e.handle)
		e.handle = 0
	}
}

// Poll waits for up to limit until the recorded work has run, and reports whether it has. It enters the context once. since is the start of
// the caller's whole wait: the thread spins for the first milliseconds after it, and later sleeps between queries. Poll uses neither Go's
// timers, which take a millisecond in an idle process, nor a blocking driver call, which could not be cancelled.
func (e *Event) Poll(since time.Time, limit time.Duration) (bool, error) {
	return e.d.submit(nil, nil, poll{e.handle, time.Since(since), limit})
}

// Wait waits until the recorded work has run or ctx ends.
func (e *Event) Wait(ctx context.Context) error {
	for since := time.Now(); ; {
		if done, err := e.Poll(since, PollSlice); done || err != nil {
			return err
		}
		if ctx.Err() != nil {
			return fmt.Errorf("waiting for %v: %w", e.d, context.Cause(ctx))
		}
	}
}
