package pg

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/ops"
)

// MessageOptions changes how one send or receive ends. With the zero value it ends as those of StartSend and StartRecv do.
type MessageOptions struct {
	// Timeout limits the call (default: Options.Timeout).
	Timeout time.Duration
	// TimeoutFromWait makes Timeout count from the first Work.StartTimeout, or Work.Wait whose context has no deadline.
	TimeoutFromWait bool
	// Confirm makes a send end only when the peer's process holds the data, whether or not a receive is posted. The message then
	// arrives even if the sender exits at once. After a timeout the message may still arrive.
	Confirm bool
	// Shorter lets a receive take a message that is shorter than its buffer. Work.Bytes returns the length.
	Shorter bool
	// FailOnLoss makes the call fail while the group has not resumed from a loss, even with Options.KeepMessages.
	FailOnLoss bool
}

func limited(limit []time.Duration) (o MessageOptions) {
	if len(limit) > 0 {
		o.Timeout = limit[0]
	}
	return o
}

func (c *p2pCall) apply(o MessageOptions) {
	if c.opts = o; o.Timeout > 0 {
		c.limit = o.Timeout
	}
	if c.countFrom(c.begin); o.TimeoutFromWait {
		c.due.Store(0)
	}
}

// fits reports whether a receive can take a message.
func (c *p2pCall) fits(m *message) bool {
	return m.total == len(c.data) || c.opts.Shorter && m.total < len(c.data)
}

// Bytes returns the length of the message that a receive has taken, and 0 for any other Work.
func (w *Work) Bytes() int {
	if w.msg == nil || !w.done.Load() || w.err != nil || w.msg.msg == nil {
		return 0
	}
	return w.msg.msg.total
}

// StartTimeout starts the timeout of a message with MessageOptions.TimeoutFromWait. It does nothing for any other Work.
func (w *Work) StartTimeout() {
	if c := w.msg; c != nil && c.due.Load() == 0 {
		w.g.p2p.mu.Lock()
		defer w.g.p2p.mu.Unlock()
		c.startTimeout()
	}
}

// startTimeout is called with p2p.mu held.
func (c *p2pCall) startTimeout() {
	if c.due.Load() == 0 {
		c.countFrom(c.g.w.ground.Now())
		c.expire()
	}
}

// longestLimit can be added to the clock without overflow.
const longestLimit = 1 << 62

func (c *p2pCall) countFrom(t time.Duration) { c.due.Store(int64(t + min(c.limit, longestLimit))) }

// left returns the time until the call times out.
func (c *p2pCall) left() time.Duration {
	if due := c.due.Load(); due != 0 {
		return time.Duration(due) - c.g.w.ground.Now()
	}
	return c.limit
}

// expire ends the call at its deadline, even if nobody waits for it. It is called with p2p.mu held.
func (c *p2pCall) expire() {
	if !c.over && !c.turn && c.due.Load() != 0 {
		c.timer = time.AfterFunc(c.left(), func() {
			c.g.p2p.mu.Lock()
			defer c.g.p2p.mu.Unlock()
			c.g.p2p.quit(c, c.late())
		})
	}
}

// late is the error of a call that has timed out.
func (c *p2pCall) late() error {
	why := "no message arrived"
	switch {
	case c.op != ops.Send:
	case c.frame.Seq != 0:
		why = "the peer did not confirm the message"
	default:
		why = "the peer did not receive the earlier messages"
	}
	return during(c.String(), fmt.Errorf("%s within %v: %w", why, c.limit, context.DeadlineExceeded))
}
