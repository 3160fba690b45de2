package p2p

import (
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
)

// With Config.KeepMessages, data between live ranks is never dropped. The loss of a third rank ends only the calls that a caller is blocked
// on, because their peer may have started its recovery and would never answer. Such a call reports the loss once, and transfers nothing.
// That report does not acknowledge the loss for collectives, which must fail at the same point on all survivors. Without KeepMessages, a
// loss drops the messages. That is the default in Go and C, where programs rely on it to repeat an exchange.
//
// Each message carries the epoch of the last loss that its sender knew of, which Discard uses. The methods of Mailbox in this file are
// called with Mailbox.mu held, unless they lock it.

// unreportedLoss returns the oldest loss that the program has not been told of, or nil.
func (p *Mailbox) unreportedLoss() error {
	_, _ = p.group.Epoch()
	for _, e := range p.group.Losses() {
		if e.Epoch > p.reportedEpoch {
			return e.Err
		}
	}
	return nil
}

// unresumed returns a loss that the program has not resumed from, if the call has FailOnLoss. Otherwise it returns nil.
func (c *Call) unresumed() error {
	if c.opts.FailOnLoss {
		_, _ = c.p.group.Epoch()
		if losses := c.p.group.Losses(); len(losses) > 0 {
			return losses[0].Err
		}
	}
	return nil
}

// noteReported records that err is being returned to a caller, so that a loss is reported only once.
func (p *Mailbox) noteReported(c *Call, err error) {
	if err == nil || c.opts.FailOnLoss {
		return
	}
	p.reportedEpoch = max(p.reportedEpoch, p.group.LossEpoch(err))
}

// pending lists the calls that have transferred nothing yet, in the order in which they are served.
func (p *Mailbox) pending() (cs []*Call) {
	for _, q := range p.posted {
		cs = append(cs, q...)
	}
	slices.SortFunc(cs, func(a, b *Call) int { return int(int64(a.order - b.order)) })
	for r := range p.flows {
		cs = append(cs, p.flows[r].out.queue...)
	}
	return cs
}

// reportLoss ends the blocked calls with a loss that has not been reported yet. It also ends the calls that are queued behind them for the
// same rank and tag. Otherwise those would overtake a call that the program repeats, and the messages would be reordered.
func (p *Mailbox) reportLoss() {
	loss := p.unreportedLoss()
	if loss == nil {
		return
	}
	var ended []*Call
	for _, c := range p.pending() {
		if c.blocked > 0 || slices.ContainsFunc(ended, c.competes) {
			ended = append(ended, c)
		}
	}
	p.abortAll(ended, loss)
}

// competes reports whether two calls could match the same message.
func (c *Call) competes(o *Call) bool {
	return c.op == o.op && c.tag == o.tag && (c.rank == o.rank || c.rank == Anybody || o.rank == Anybody)
}

// abortAll aborts calls from the last to the first. In the other order, aborting one send would start the next.
func (p *Mailbox) abortAll(cs []*Call, err error) {
	for _, c := range slices.Backward(cs) {
		p.abort(c, err)
	}
}

// applyLosses ends the calls that a loss in a new version affects.
func (p *Mailbox) applyLosses() {
	if losses := p.group.Losses(); len(losses) > 0 {
		p.abortAll(slices.DeleteFunc(p.pending(), func(c *Call) bool { return !c.opts.FailOnLoss }), losses[0].Err)
		p.reportLoss()
	}
}

// Resumed notes that the group has resumed from a loss, and drops what the lost processes have sent. e may stand for several losses, so
// lostAt has the epoch in which each rank was last lost. Its messages from then on come from a replacement, and are kept.
func (p *Mailbox) Resumed(e Loss, lostAt map[int]uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reportedEpoch = max(p.reportedEpoch, e.Epoch)
	p.dropUnexpected(func(m *message) bool {
		return m.version < min(e.Epoch, lostAt[m.rank]) && slices.Contains(e.Ranks, m.rank)
	})
}

// Discard implements pg.Group.DiscardMessages.
func (p *Mailbox) Discard() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.keepsMessages() || p.reportedEpoch == max(p.minEpoch, p.firstEpoch) {
		return
	}
	p.minEpoch = p.reportedEpoch
	why := p.group.LossError(nil, p.reportedEpoch, "the receive was cancelled after the loss")
	p.abortAll(slices.DeleteFunc(p.pending(), func(c *Call) bool { return c.op == ops.Send }), why)
	for r := range p.flows {
		if m := p.flows[r].in.partial; m != nil && m.receiver != nil && m.version < p.minEpoch && !m.receiver.copying {
			p.abort(m.receiver, why)
		}
	}
	p.dropUnexpected(func(m *message) bool { return m.version < p.minEpoch })
	p.review()
}

func (p *Mailbox) keepsMessages() bool { return p.cfg.KeepMessages && p.cfg.Raise }
