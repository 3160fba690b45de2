package pg

import (
	"fmt"
	"slices"
)

// checkIssue applies new epochs, and returns the error that prevents a new operation, if any. Without ManualResume, returning a loss
// acknowledges it.
func (p *pipeline) checkIssue() error {
	if err := p.applyEpochs(); err != nil {
		p.proc.returningError()
		return err
	}
	if e := p.losses.oldestPending(); e != nil {
		p.reports.collectiveFailed(e)
		if !p.opts.ManualResume {
			p.resume(func(x *RankLost) bool { return x == e })
		}
		return e
	}
	if p.losses.failure() != nil {
		p.proc.returningError()
	}
	return p.losses.failure()
}

// applyEpochs catches up with the epochs that the event loop has installed. If the world has ended or the group is closed, it fails all
// operations and returns the error. The caller holds the progress lock.
//
// While a loss is pending, later epochs stay in the backlog, unless one of them cuts off a queued operation. Every survivor therefore
// returns the same losses at the same points of its program, however many epochs it finds at once. An operation is issued only with no
// loss pending, and so with an empty backlog. Epochs up to the last admission are applied at once: the joiner starts with their
// merged loss pending, and the members must be in the same state.
func (p *pipeline) applyEpochs() error {
	if err := p.proc.overErr(); err != nil {
		p.fatal = err
	}
	if p.closed.Load() && p.fatal == nil {
		p.fatal = fmt.Errorf("%w: group %x", ErrClosed, p.id)
	}
	if p.fatal == nil {
		for v := p.losses.newest().Next(); v != nil; v = v.Next() {
			p.losses.add(v, p.recordOf(v))
		}
		for p.losses.hasBacklog() && (!p.losses.hasPending() || p.losses.nextEpoch() <= p.reports.admitted.Load() || p.backlogCutsQueue()) {
			p.applyEpoch(p.losses.takeNext())
		}
	}
	if p.fatal != nil {
		p.failAll(p.fatal)
		return p.fatal
	}
	return nil
}

// backlogCutsQueue reports whether an epoch that is not applied yet cuts off a queued operation.
func (p *pipeline) backlogCutsQueue() bool {
	return !p.queue.empty() && p.losses.backlogCuts(p.queue.tail().op.Seq)
}

// applyEpoch applies one epoch. If it fails the group, or is a loss in a Raise group, the operations after its cut fail.
func (p *pipeline) applyEpoch(t epochRecord) {
	if p.losses.failure() != nil {
		return // later epochs of a failed group only remove members
	}
	p.losses.apply(p.id, t)
	switch {
	case t.fail != "":
		p.failAfter(t.cut, p.losses.failure())
	case t.loss != nil:
		p.failAfter(t.cut, t.loss)
		p.queue.setSeq(t.cut)
	}
}

// resumeReported implements Group.Resume.
func (p *pipeline) resumeReported() (Set, uint64, error) {
	if err := p.applyEpochs(); err != nil {
		return Set{}, 0, err
	}
	reported := p.reports.reportedEpoch()
	p.resume(func(e *RankLost) bool { return e.Epoch <= reported })
	at, before := p.losses.lastApplied()
	if p.losses.lastAppliedIsPending() && at.epoch > p.reports.admitted.Load() {
		at = before // other survivors may not know of that loss yet
	}
	return at.active, at.epoch, p.losses.failure()
}

// resume acknowledges the pending losses that match. When none is left, sends and receives work again.
func (p *pipeline) resume(match func(*RankLost) bool) {
	if !p.losses.hasPending() {
		return
	}
	for _, e := range p.losses.allPending() {
		if p.opts.KeepMessages && match(e) {
			p.messages.box.Resumed(e.forMessages(), p.losses.lostAt)
		}
	}
	p.losses.acknowledge(match)
	if !p.losses.hasPending() {
		p.messages.resume(&p.losses)
	}
}

// report returns w's error for the caller. Without ManualResume, that acknowledges a loss.
func (p *pipeline) report(w *Work) error {
	if w.err != nil {
		p.proc.returningError()
	}
	if e, ok := w.err.(*RankLost); ok && !p.opts.ManualResume {
		if p.reports.admitted.Load() > p.losses.epoch() {
			_ = p.applyEpochs() // an admission since w failed may have merged e with other losses, which the next operation reports
		}
		p.resume(func(x *RankLost) bool { return x == e })
	}
	return w.err
}

// unreportedLosses returns the losses that the next calls will report. The caller holds the progress lock, and the queue is empty.
func (p *pipeline) unreportedLosses() []*RankLost {
	_, _ = p.messages.Epoch()
	_ = p.applyEpochs()
	es := slices.Clone(p.losses.allPending())
	for _, t := range p.losses.allBacklog() {
		if t.fail != "" {
			break
		}
		if t.loss != nil {
			es = append(es, t.loss)
		}
	}
	return es
}
