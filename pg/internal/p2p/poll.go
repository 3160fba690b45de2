package p2p

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/pg/internal/errs"
)

// The callers at both ends of a message over TCP drive the link themselves while it moves.
const (
	partsAtOnce    = 4                      // in one write, for each write ends with a short packet
	largeIdleLimit = time.Millisecond       // a large message that has not moved for so long is left to the loop
	smallIdleLimit = 200 * time.Microsecond // a small one that has not come for so long is, too
	maxPollTime    = 50 * time.Millisecond  // then a call looks whether it is to end, or shows whom it waits for
)

// pace sends parts as the socket takes them, as long as that is soon. So the kernel finds in the cache what the checksum has
// read, and no backlog has to be copied at the end.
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
		c.loan.More = true // Poll writes them
		for i := 0; i < partsAtOnce && c.off < len(c.data); i++ {
			if c.dst.Send(c.nextPart()) != nil {
				return // put finds out why
			}
			c.off += len(c.frame.Payload)
		}
		last = proc.Now()
	}
}

// interrupted is why a send ends that has not had to wait for room.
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

// receive reads the links for a message that comes by TCP, as long as they bring something: its sender has nobody to wake then.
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
