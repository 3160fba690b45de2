package gpu

import (
	"context"
	"fmt"
	"time"
)

// PollSlice is how long a wait stays in the driver's context before it looks at its deadline.
const PollSlice = 10 * time.Millisecond

// Event marks a point in a stream. It is done until it is first recorded.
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

// Close destroys the event, which may be nil. Streams that wait for it still do.
func (e *Event) Close() {
	if e != nil && e.handle != 0 {
		_ = e.d.do(opCloseEvent, e.handle)
		e.handle = 0
	}
}

// Poll reports whether the recorded work has run, and waits for that for up to limit, in one entry of the context. since is when
// the whole wait began: the thread spins for its first milliseconds, and then sleeps between queries. It does not use Go's timers,
// which take a millisecond in an idle process, nor a blocking call of the driver, which could not be cancelled.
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
