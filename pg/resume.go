package pg

import (
	"context"
	"sync/atomic"
)

// Resume acknowledges a loss in a Raise group, and returns the set and the version with which the group goes on. It is needed with
// ManualResume, and after a RankLost that no waiting call has returned (see Work.Outcome). It sends no message and waits for no peer.
//
// Ranks learn of a loss at different times, so Resume acknowledges only what the program has been told of:
//
//   - The losses with which an operation of this group has failed, or with which an issued one must fail.
//   - If the last collective of this group has failed with a loss, no other one. Survivors that call Resume after the same RankLost
//     therefore get the same set, however often they call it, and the next operation reports a later loss on all of them.
//   - Otherwise, if the last collective of the world's group has failed with a loss, the losses up to that one.
//   - Otherwise, the losses before the last Boundary at which a rank entered, or else the oldest loss that this process has seen in
//     Active, IsActive, World.Epoch, World.Events or the outcome of any operation.
//
// A failed message and those queries show one rank's view. A program that calls Resume because of them must do so on every survivor,
// after that rank has seen the loss and before its next collective.
//
// Resume cannot acknowledge more, because a later loss may have reached only some ranks. A rank that skipped it would run its next step
// together with the others' step after that. Nor does Resume run an agreement, which would wait for ranks that have no reason to call it.
//
// In a Continue group Resume changes nothing, and returns what Active does.
func (g *Group) Resume(ctx context.Context) (Set, uint64, error) {
	if err := g.acquire(ctx); err != nil {
		return Set{}, 0, err
	}
	defer g.release()
	if err := g.applyEpochs(); err != nil {
		return Set{}, 0, err
	}
	reported := g.reportedEpoch()
	g.resume(func(e *RankLost) bool { return e.Epoch <= reported })
	at, before := g.losses.lastApplied()
	if g.losses.lastAppliedIsPending() && at.epoch > g.reports.admitted.Load() {
		at = before // other survivors may not know of that loss yet
	}
	return at.active, at.epoch, g.losses.failure()
}

// lossReports records what a group has told the program, which limits what Resume acknowledges. All fields are epochs.
type lossReports struct {
	collective maxEpoch      // of the loss with which the last collective has failed; 0 once another one is issued, or a rank enters
	message    maxEpoch      // of the newest loss with which a send or receive has failed
	admitted   atomic.Uint64 // of the group's first version here, or of the last one in which a rank entered
}

// maxEpoch is an epoch that only rises.
type maxEpoch struct{ atomic.Uint64 }

func (m *maxEpoch) raise(epoch uint64) {
	for old := m.Load(); old < epoch && !m.CompareAndSwap(old, epoch); {
		old = m.Load()
	}
}

// reportedEpoch returns the epoch up to which Resume acknowledges losses.
func (g *Group) reportedEpoch() uint64 {
	world := &g.w.Group.reports
	epoch := g.reports.collective.Load()
	if epoch == 0 {
		epoch = world.collective.Load()
	}
	if epoch == 0 {
		epoch = max(world.admitted.Load(), g.w.seenEpoch.Load())
	}
	return max(epoch, g.reports.message.Load())
}

// collectiveFailed records the error of a collective.
func (g *Group) collectiveFailed(err error) {
	if e, ok := err.(*RankLost); ok {
		g.reports.collective.raise(e.Epoch)
		g.w.seenEpoch.raise(e.Epoch)
	}
}

// collectiveIssued records that the program has gone on from the last failure.
func (g *Group) collectiveIssued() {
	if g.reports.collective.Load() != 0 {
		g.reports.collective.Store(0)
	}
}

// messageFailed records the error of a send or receive.
func (g *Group) messageFailed(err error) {
	epoch := g.cursor.LossEpoch(err)
	g.reports.message.raise(epoch)
	g.w.seenEpoch.raise(epoch)
}

// onAdmission records an epoch in which a rank was admitted. All members wait in a Boundary, with no operation in flight. They forget
// the last failure, since the joiner does not know of it.
func (g *Group) onAdmission(epoch uint64) {
	g.reports.admitted.Store(epoch)
	g.reports.collective.Store(0)
}
