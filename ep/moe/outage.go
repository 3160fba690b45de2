package moe

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/ep/elastic"
)

// outage decides how long steps wait for missing experts, and when a start has failed.
type outage struct {
	timeout time.Duration
	hook    func(elastic.Status) // Model.Status

	status     elastic.Status
	shown      elastic.Status // what the hook has got last
	hasServed  bool           // no expert has been missing at some time, or this rank is a replacement
	progressAt time.Time
	changedAt  time.Time             // when the placements or their plans have last changed
	loadError  atomic.Pointer[error] // of this rank's last load, if that has failed
}

// watchLoads wraps the program's functions, to learn of their errors.
func (o *outage) watchLoads(c *elastic.Config) {
	note := func(ctx context.Context, layer, expert int, err error) {
		if err == nil {
			o.loadError.Store(nil)
		} else if ctx.Err() == nil {
			o.loadError.Store(new(fmt.Errorf("cannot load expert %d of layer %d: %w", expert, layer, err)))
		}
	}
	if load := c.Load; load != nil {
		c.Load = func(ctx context.Context, layer, expert int) ([]byte, error) {
			weights, err := load(ctx, layer, expert)
			note(ctx, layer, expert, err)
			return weights, err
		}
	}
	if load := c.LoadSlot; load != nil {
		c.LoadSlot = func(ctx context.Context, layer, expert, slot int) error {
			err := load(ctx, layer, expert, slot)
			note(ctx, layer, expert, err)
			return err
		}
	}
}

// observe takes the result of a Sync.
func (o *outage) observe(s elastic.Status) {
	progressed := s.Loading || s.Missing < o.status.Missing
	if o.status.Missing == 0 || o.status.NoRoom || progressed {
		o.progressAt = time.Now()
	}
	if s.Changed || s.Busy != o.status.Busy {
		o.changedAt = time.Now()
	}
	o.status, o.hasServed = s, o.hasServed || s.Missing == 0
	if o.hook != nil && s != o.shown {
		o.shown = s
		o.hook(s)
	}
}

// refusal returns the error of all steps, if they should not wait for the missing experts.
func (o *outage) refusal() error {
	switch {
	case o.status.NoRoom:
		return fmt.Errorf("%w: the remaining ranks have too few slots for the experts of a layer; replace the lost ranks",
			ErrUnavailable)
	case o.status.Missing > 0 && time.Since(o.progressAt) > o.timeout:
		return fmt.Errorf("%w: they have not been loaded again, and no load has succeeded for %v; "+
			"the ranks' logs show any errors", ErrUnavailable, o.timeout)
	}
	return nil
}

// hopeless is how long a start goes on if no rank has loaded anything, and they all report errors.
const hopeless = 3 * time.Second

// failedStart returns this rank's error if the job has never served, and no rank can load the remaining experts.
// Storage that only hangs ends no rank.
func (o *outage) failedStart(experts int) error {
	limit, err := o.timeout, o.loadError.Load()
	if o.status.Missing == experts {
		limit = min(limit, hopeless)
	}
	if o.hasServed || err == nil || time.Since(o.progressAt) < limit {
		return nil
	}
	return *err
}
