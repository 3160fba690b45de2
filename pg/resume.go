package pg

import "context"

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
	defer g.proc.reportOver()
	if err := g.driver.lock.acquire(ctx); err != nil {
		return Set{}, 0, err
	}
	defer g.driver.release()
	return g.driver.pipe.resumeReported()
}
