package p2p

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// While a message moves over TCP, the callers at both ends poll the link themselves, instead of leaving it to the event loop.
const (
	partsAtOnce    = 4                      // the parts in one write; several are combined because each write ends with a short packet
	largeIdleLimit = time.Millisecond       // a large message that is idle this long is left to the event loop
	smallIdleLimit = 200 * time.Microsecond // a small message that is idle this long is left to the event loop
	maxPollTime    = 50 * time.Millisecond  // after polling this long, the call checks for cancellation, or publishes its wait
)

// pace sends parts only as fast as the socket takes them, until the socket stalls. The data is then still in the CPU cache from the
// checksum when the kernel copies it, and no backlog has to be copied at the end.
func (c *Call) pace() {
	m, proc := c.p.cfg.Links, c.p.proc
	m.Attend(true)
	defer m.Attend(false)
	defer func() { c.loan.More = false }()
	begin := proc.Now()
	for last := begin; c.off < len(c.data) && last-begin < maxPollTime && proc.Now()-last < largeIdleLimit; m.Poll() {
		if c.loan.Pending() {
			proc.Yield()
			continue
		}
		c.loan.More = true // only queue the parts; Poll writes them together
		for i := 0; i < partsAtOnce && c.off < len(c.data); i++ {
			if c.dst.Send(c.nextPart()) != nil {
				return // sendFrame handles the error
			}
			c.off += len(c.frame.Payload)
		}
		last = proc.Now()
	}
}

// interrupted returns an error if a transmitting send must stop: it was cancelled or has timed out, or its receiver was lost.
func (c *Call) interrupted(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return errs.During(c.String(), err)
	}
	if c.timeLeft() <= 0 {
		return errs.During(c.String(), fmt.Errorf("%d of %d bytes sent in %v: %w", c.off, len(c.data), c.limit, context.DeadlineExceeded))
	}
	p := c.p
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.stop != nil {
		return errs.During(c.String(), c.stop)
	}
	return p.sendError(c)
}

// pollLinks polls the links for a message that comes over TCP, for as long as data keeps arriving. That saves waking the event loop.
func (c *Call) pollLinks(ctx context.Context) {
	m, proc := c.p.cfg.Links, c.p.proc
	if m == nil || c.rank == Anybody || len(c.wake) > 0 {
		return
	}
	if src, ok := c.p.group.Member(c.rank); !ok || src.Arena != nil {
		return
	}
	m.Attend(true)
	defer m.Attend(false)
	for last := proc.Now(); len(c.wake) == 0; {
		select {
		case <-ctx.Done():
			return
		default:
		}
		switch now := proc.Now(); {
		case now-c.begin > min(c.limit, maxPollTime):
			return
		case m.Poll():
			last = now
		case now-last > smallIdleLimit && (len(c.data) <= wire.MaxPayload || now-last > largeIdleLimit):
			return
		default:
			proc.Yield()
		}
	}
}
