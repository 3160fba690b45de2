package pg

import (
	"errors"
	"slices"

	"github.com/serry-project/serry/internal/ops"
)

// With Options.KeepMessages, a loss ends only those messages that a caller is blocked on: its peer may have gone into recovery
// and would never answer. Each message carries the epoch of the last loss that its sender knew of, for DiscardMessages.
// The methods of p2p in this file are called with p2p.mu held, unless they lock it.

// unreportedLoss returns the oldest loss that the program has not been told of, or nil.
func (p *p2p) unreportedLoss() *RankLost {
	_, _ = p.g.p2pEpoch()
	for _, e := range p.at.Load().losses {
		if e.Epoch > p.known {
			return e
		}
	}
	return nil
}

// unresumed returns the loss that fails a call with FailOnLoss, or nil.
func (c *p2pCall) unresumed() error {
	if c.opts.FailOnLoss {
		_, _ = c.g.p2pEpoch()
		if losses := c.g.p2p.at.Load().losses; len(losses) > 0 {
			return losses[0]
		}
	}
	return nil
}

// returned notes that a caller gets err.
func (p *p2p) returned(c *p2pCall, err error) {
	if err == nil || c.opts.FailOnLoss {
		return
	}
	if e, ok := errors.AsType[*RankLost](err); ok {
		p.known = max(p.known, e.Epoch)
	}
}

// pending lists the calls that have transferred nothing yet, in the order in which they are served.
func (p *p2p) pending() (cs []*p2pCall) {
	for _, q := range p.posted {
		cs = append(cs, q...)
	}
	slices.SortFunc(cs, func(a, b *p2pCall) int { return int(int64(a.order - b.order)) })
	for r := range p.flows {
		cs = append(cs, p.flows[r].out.line...)
	}
	return cs
}

// reportLoss ends the blocked calls with a loss that was not reported yet. Calls that are queued behind them for the same
// messages end too: otherwise a repeated call would come after them, and the messages would change places.
func (p *p2p) reportLoss() {
	loss := p.unreportedLoss()
	if loss == nil {
		return
	}
	var ended []*p2pCall
	for _, c := range p.pending() {
		if c.blocked > 0 || slices.ContainsFunc(ended, c.competes) {
			ended = append(ended, c)
		}
	}
	p.quitAll(ended, loss)
}

// competes reports whether two calls may be for the same message.
func (c *p2pCall) competes(o *p2pCall) bool {
	return c.op == o.op && c.tag == o.tag && (c.rank == o.rank || c.rank == anybody || o.rank == anybody)
}

// quitAll ends pending calls from the last to the first, so that none gets its turn in between.
func (p *p2p) quitAll(cs []*p2pCall, err error) {
	for _, c := range slices.Backward(cs) {
		p.quit(c, err)
	}
}

// applyLosses ends the calls that a new version concerns.
func (p *p2p) applyLosses() {
	if losses := p.at.Load().losses; len(losses) > 0 {
		p.quitAll(slices.DeleteFunc(p.pending(), func(c *p2pCall) bool { return !c.opts.FailOnLoss }), losses[0])
		p.reportLoss()
	}
}

// resumed notes that the group has resumed from a loss, and drops what the lost processes have sent.
func (p *p2p) resumed(e *RankLost) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.known = max(p.known, e.Epoch)
	p.forget(func(m *message) bool { return m.version < e.Epoch && slices.Contains(e.Lost, m.rank) })
}

// DiscardMessages drops the messages that peers have sent, or still send, without knowing of the last loss that this rank was
// told of, and ends the posted receives with a *RankLost. A program calls it on all survivors after a loss, to repeat an exchange
// from its beginning. It does nothing unless the group has Mode Raise and Options.KeepMessages, and has lost a rank.
func (g *Group) DiscardMessages() {
	p := &g.p2p
	p.mu.Lock()
	defer p.mu.Unlock()
	if !g.opts.keepsMessages() || p.known == max(p.min, p.start) {
		return
	}
	p.min = p.known
	why := &RankLost{Epoch: p.known, Why: "the receive was cancelled after the loss"}
	p.quitAll(slices.DeleteFunc(p.pending(), func(c *p2pCall) bool { return c.op == ops.Send }), why)
	for r := range p.flows {
		if m := p.flows[r].in.open; m != nil && m.to != nil && m.version < p.min && !m.to.copying {
			p.quit(m.to, why)
		}
	}
	p.forget(func(m *message) bool { return m.version < p.min })
	p.review()
}

func (o Options) keepsMessages() bool { return o.KeepMessages && o.Mode == Raise }
