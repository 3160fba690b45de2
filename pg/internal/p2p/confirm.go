package p2p

import (
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/pg/internal/errs"
)

// A process may exit right after a send returns, without running any cleanup, and data in its own queues would then be lost. torch's sends
// therefore use Options.Confirm, and wait until the message has arrived. The receiver confirms on arrival, even without a posted receive,
// and before its own receive returns.
//
// A message that needs a confirmation has Header.Completed set in each part. The receiver answers the last part with a FlagLast frame,
// which tells how many bytes it has received from that sender in total. The methods in this file are called with Mailbox.mu held.

// awaitsConfirmation is called when the last part of a send has been sent. If the send still needs a confirmation, it keeps the send
// open and returns true.
func (p *Mailbox) awaitsConfirmation(c *Call) bool {
	out := &p.flows[c.rank].out
	if !c.opts.Confirm || out.inc == c.dst.Inc && out.confirmed >= c.frame.Seq {
		return false
	}
	out.unconfirmed = append(out.unconfirmed, c)
	c.armTimer()
	if c.stop != nil {
		p.abort(c, errs.During(c.String(), c.stop))
	}
	p.reviewUnconfirmed(out)
	return true
}

// reviewUnconfirmed ends the sends that have been confirmed, and those whose confirmation can no longer arrive.
func (p *Mailbox) reviewUnconfirmed(out *outflow) {
	out.unconfirmed = slices.DeleteFunc(out.unconfirmed, func(c *Call) bool {
		var err error
		if out.inc != c.dst.Inc || out.confirmed < c.frame.Seq {
			if err = p.sendError(c); err == nil {
				return false
			}
		}
		p.end(c, Anybody, err)
		return true
	})
}

// confirm tells a rank that its messages have arrived, if that rank has asked for a confirmation.
func (p *Mailbox) confirm(rank int) {
	if in := &p.flows[rank].in; in.confirmDue != 0 {
		var f device.Frame
		f.Flags, f.Completed = FlagLast, in.confirmDue
		if p.sendControl(rank, in.inc, &f) {
			in.confirmDue = 0
		}
	}
}
