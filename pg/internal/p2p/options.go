package p2p

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/pg/internal/errs"
)

// Options changes how one call ends. The fields are those of pg.MessageOptions.
type Options struct {
	Timeout                                       time.Duration
	TimeoutFromWait, Confirm, Shorter, FailOnLoss bool

	Stream uintptr
	Host   bool
}

func (c *Call) apply(o Options) {
	c.opts = o
	if o.Timeout > 0 {
		c.limit = o.Timeout
	}
	c.countFrom(c.begin)
	if o.TimeoutFromWait {
		c.deadline.Store(0)
	}
}

// fits reports whether a receive can take a message.
func (c *Call) fits(m *message) bool {
	return m.length == len(c.data) || c.opts.Shorter && m.length < len(c.data)
}

// Bytes returns the length of the message that a finished receive has taken, and 0 for a send.
func (c *Call) Bytes() int {
	if c.msg == nil {
		return 0
	}
	return c.msg.length
}

// StartTimeout starts the timeout of a call with Options.TimeoutFromWait.
func (c *Call) StartTimeout() {
	if c.deadline.Load() == 0 {
		c.p.mu.Lock()
		defer c.p.mu.Unlock()
		c.startTimeout()
	}
}

// startTimeout starts the call's timeout. The caller holds Mailbox.mu.
func (c *Call) startTimeout() {
	if c.deadline.Load() == 0 {
		c.countFrom(c.p.proc.Now())
		c.armTimer()
	}
}

// longestLimit is the longest timeout, which can still be added to the clock without overflow.
const longestLimit = 1 << 62

func (c *Call) countFrom(t time.Duration) { c.deadline.Store(int64(t + min(c.limit, longestLimit))) }

// timeLeft returns the time until the call times out.
func (c *Call) timeLeft() time.Duration {
	if due := c.deadline.Load(); due != 0 {
		return time.Duration(due) - c.p.proc.Now()
	}
	return c.limit
}

// armTimer makes the call end at its deadline, even if no caller waits for it. It is called with Mailbox.mu held.
func (c *Call) armTimer() {
	if !c.finished && !c.transmitting && c.deadline.Load() != 0 {
		c.timer = time.AfterFunc(c.timeLeft(), func() {
			c.p.mu.Lock()
			defer c.p.mu.Unlock()
			c.p.abort(c, c.timeoutError())
		})
	}
}

// timeoutError returns the error of a call that has timed out.
func (c *Call) timeoutError() error {
	why := "no message arrived"
	switch {
	case c.op != ops.Send:
	case c.frame.Seq != 0:
		why = "the peer did not confirm the message"
	default:
		why = "the peer did not receive the earlier messages"
	}
	return errs.During(c.String(), fmt.Errorf("%s within %v: %w", why, c.limit, context.DeadlineExceeded))
}
