package pg

import (
	"slices"

	"github.com/serry-project/serry/device"
)

// A message with MessageOptions.Confirm has Header.Completed set in each part. The receiver answers the last part with a p2pLast
// frame, which says how many bytes of the flow have arrived. These methods are called with p2p.mu held.

// awaitsConfirmation keeps a send open whose last part has gone, unless it needs no confirmation or has it already.
func (p *p2p) awaitsConfirmation(c *p2pCall) bool {
	out := &p.flows[c.rank].out
	if !c.opts.Confirm || out.inc == c.dst.Inc && out.come >= c.frame.Seq {
		return false
	}
	out.unconfirmed = append(out.unconfirmed, c)
	c.expire()
	if c.stop != nil {
		p.quit(c, during(c.String(), c.stop))
	}
	p.reviewUnconfirmed(out)
	return true
}

// reviewUnconfirmed ends the sends that were confirmed, or never will be.
func (p *p2p) reviewUnconfirmed(out *outflow) {
	out.unconfirmed = slices.DeleteFunc(out.unconfirmed, func(c *p2pCall) bool {
		var err error
		if out.inc != c.dst.Inc || out.come < c.frame.Seq {
			if err = p.hopeless(c); err == nil {
				return false
			}
		}
		p.end(c, anybody, err)
		return true
	})
}

// confirm tells a rank that its messages have arrived, if it has asked.
func (p *p2p) confirm(rank int) {
	if in := &p.flows[rank].in; in.last != 0 {
		var f device.Frame
		f.Flags, f.Completed = p2pLast, in.last
		if p.say(rank, in.inc, &f) {
			in.last = 0
		}
	}
}
