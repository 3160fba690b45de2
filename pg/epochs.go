package pg

import (
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
)

// recordOf summarizes a version for the lossLog.
func (g *groupCore) recordOf(v *collectives.Version) epochRecord {
	t := newEpochRecord(v)
	if len(v.Lost) > 0 && g.opts.Mode == Raise {
		t.loss, t.allLeft = g.rankLost(v), g.views.allLeft(v.Epoch)
	}
	return t
}

// checkIssue applies new epochs, and returns the error that prevents a new operation, if any. Without ManualResume, returning a loss
// acknowledges it.
func (g *Group) checkIssue() error {
	if err := g.applyEpochs(); err != nil {
		g.proc.obs.recorder.Wait()
		return err
	}
	if e := g.losses.oldestPending(); e != nil {
		g.reports.collectiveFailed(e)
		if !g.opts.ManualResume {
			g.resume(func(x *RankLost) bool { return x == e })
		}
		return e
	}
	if g.losses.failure() != nil {
		g.proc.obs.recorder.Wait()
	}
	return g.losses.failure()
}

// applyEpochs catches up with the epochs that the event loop has installed. If the world has ended or the group is closed, it fails all
// operations and returns the error. The caller holds the progress lock.
//
// While a loss is pending, later epochs stay in the backlog, unless one of them cuts off a queued operation. Every survivor therefore
// returns the same losses at the same points of its program, however many epochs it finds at once. An operation is issued only with no
// loss pending, and so with an empty backlog. Epochs up to the last admission are applied at once: the joiner starts with all of their
// losses pending, and the members must be in the same state.
func (g *Group) applyEpochs() error {
	if err := g.proc.overErr(); err != nil {
		g.fatal = err
	}
	if g.closed.Load() && g.fatal == nil {
		g.fatal = fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	if g.fatal == nil {
		for v := g.losses.newest().Next(); v != nil; v = v.Next() {
			g.losses.add(v, g.recordOf(v))
		}
		for g.losses.hasBacklog() && (!g.losses.hasPending() || g.losses.nextEpoch() <= g.reports.admitted.Load() || g.backlogCutsQueue()) {
			g.applyEpoch(g.losses.takeNext())
		}
	}
	if g.fatal != nil {
		g.failAll(g.fatal)
		return g.fatal
	}
	return nil
}

// backlogCutsQueue reports whether an epoch that is not applied yet cuts off a queued operation.
func (g *Group) backlogCutsQueue() bool {
	return !g.queue.empty() && g.losses.backlogCuts(g.queue.tail().op.Seq)
}

// applyEpoch applies one epoch. If it fails the group, or is a loss in a Raise group, the operations after its cut fail.
func (g *Group) applyEpoch(t epochRecord) {
	if g.losses.failure() != nil {
		return // later epochs of a failed group only remove members
	}
	g.losses.apply(g.id, t)
	switch {
	case t.fail != "":
		g.failAfter(t.cut, g.losses.failure())
	case t.loss != nil:
		g.failAfter(t.cut, t.loss)
		g.queue.setSeq(t.cut)
	}
}

// rankLost returns the error that reports the ranks which v has lost.
func (g *groupCore) rankLost(v *collectives.Version) *RankLost {
	e := &RankLost{Lost: v.Lost, Epoch: v.Epoch, Why: g.views.reason(v.Epoch)}
	for _, r := range e.Lost {
		e.Slots = append(e.Slots, g.worldRanks[r])
	}
	return e
}

// resume acknowledges the pending losses that match. When none is left, sends and receives work again.
func (g *Group) resume(match func(*RankLost) bool) {
	if !g.losses.hasPending() {
		return
	}
	for _, e := range g.losses.allPending() {
		if g.opts.KeepMessages && match(e) {
			g.messages.box.Resumed(e.forMessages())
		}
	}
	g.losses.acknowledge(match)
	if !g.losses.hasPending() {
		g.messages.resume(&g.losses)
	}
}

// report returns w's error for the caller. Without ManualResume, that acknowledges a loss.
func (g *Group) report(w *Work) error {
	if w.err != nil {
		g.proc.obs.recorder.Wait()
	}
	if e, ok := w.err.(*RankLost); ok && !g.opts.ManualResume {
		g.resume(func(x *RankLost) bool { return x == e })
	}
	return w.err
}

// releaseOldEpochs drops an idle group's references to old versions, so that dead members' memory can be unmapped. The next call would
// do the same, and losses are still reported. It runs on the event loop.
func (g *Group) releaseOldEpochs() {
	_, _ = g.messages.Epoch()
	if g.lock.tryLock() {
		_ = g.applyEpochs()
		g.release()
	}
}

// install begins the group's next version, after the cut c and with the members ms. It runs on the event loop.
func (g *Group) install(in *fault.Install, c fault.Cut, ms []collectives.Member) {
	var active Set
	for _, m := range ms {
		active.Add(m.Slot)
	}
	g.track.Version(in.View.Epoch, g.sizeIn(&in.View), active)
	g.noteHosts(&in.View)
	if len(in.Joined) > 0 {
		g.reports.onAdmission(in.View.Epoch)
	}
	g.comm.Install(in.View.Epoch, c.Seq, ms, c.Fail)
}
