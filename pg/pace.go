package pg

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/wire"
)

// The callers at both ends of a message over TCP drive the link themselves while it moves.
const (
	partsAtOnce = 4                     // in one write, for each write ends with a short packet
	stalled     = time.Millisecond      // a large message that has not moved for so long is left to the loop
	attendFor   = 50 * time.Millisecond // then a call looks whether it is to end, or shows whom it waits for
)

// pace sends parts as the socket takes them, as long as that is soon. So the kernel finds in the cache what the checksum has
// read, and no backlog has to be copied at the end.
func (c *p2pCall) pace() {
	m := c.g.w.mesh
	m.Attend(true)
	defer m.Attend(false)
	defer func() { c.loan.More = false }()
	begin := m.Now()
	for last := begin; c.off < len(c.data) && last-begin < attendFor && m.Now()-last < stalled; m.Poll() {
		if c.loan.Pending() {
			c.g.w.ground.Yield()
			continue
		}
		c.loan.More = true // Poll writes them
		for i := 0; i < partsAtOnce && c.off < len(c.data); i++ {
			if c.dst.Send(c.next()) != nil {
				return // put finds out why
			}
			c.off += len(c.frame.Payload)
		}
		last = m.Now()
	}
}

// interrupted is why a send ends that has not had to wait for room.
func (c *p2pCall) interrupted(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return during(c.String(), err)
	}
	if c.left() <= 0 {
		return during(c.String(), fmt.Errorf("%d of %d bytes sent in %v: %w", c.off, len(c.data), c.limit, context.DeadlineExceeded))
	}
	p := &c.g.p2p
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.stop != nil {
		return during(c.String(), c.stop)
	}
	return p.hopeless(c)
}

// receive reads the links for a message that comes by TCP, as long as they bring something: its sender has nobody to wake then.
func (c *p2pCall) receive(ctx context.Context) {
	m := c.g.w.mesh
	if m == nil || c.rank == anybody || len(c.wake) > 0 {
		return
	}
	if src, ok := c.g.comm.Member(c.rank); !ok || src.Arena != nil {
		return
	}
	m.Attend(true)
	defer m.Attend(false)
	for last := m.Now(); len(c.wake) == 0; {
		select {
		case <-ctx.Done():
			return
		default:
		}
		switch now := m.Now(); {
		case now-c.begin > min(c.limit, attendFor):
			return
		case m.Poll():
			last = now
		case now-last > yieldFor && (len(c.data) <= wire.MaxPayload || now-last > stalled):
			return
		default:
			c.g.w.ground.Yield()
		}
	}
}
