package pg

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/witness"
)

// leaveFailed is how long Leave waits for a group that is failed for good: who gave up in it completes nothing any more.
const failedGroupWait = time.Second

var errLeaving = fmt.Errorf("%w: this rank is leaving; call Leave again until it succeeds", ErrClosed)

// Leave takes this process out of the world in order: everything that it issued completes first, the others get what they
// still need of it, and go on without it. It must not be called while an operation is under way.
//
// If ctx ends before the others have what they need, this process is a member still. If it ends after that, before they agree, it is
// leaving: they go on without it at some time, nothing new can be issued here (ErrClosed), and Leave may be called again to wait for it.
func (w *World) Leave(ctx context.Context) error {
	if !isClosed(w.left) {
		if err := w.requestLeave(ctx); err != nil {
			return err
		}
	}
	w.ground.Await(context.Background(), time.Millisecond) // the last frames are on their way
	if w.leftLast.Load() {
		w.endWitness(func(x witness.Witness) { bootstrap.RemoveRegister(ctx, x, w.log) })
	}
	return w.Close()
}

// takeLeave returns when the others have gone on.
func (w *World) requestLeave(ctx context.Context) error {
	if err := w.overErr(); err != nil {
		return err
	}
	for _, g := range w.Groups() { // who has closed a group, also meanwhile, may have forgotten it, and does not answer
		for d := 100 * time.Microsecond; !g.closed.Load() && !g.comm.Failed() && g.p2p.Sending() && w.overErr() == nil; d = min(2*d, 5*time.Millisecond) {
			if err := ctx.Err(); err != nil {
				return errs.During("leaving: sent messages have not been delivered yet", err)
			}
			w.ground.Await(ctx, d, w.isOver)
		}
	}
	if _, err := w.drain(ctx); err != nil {
		return err
	}
	for _, g := range w.allGroups() {
		g.comm.Tell()
	}
	if err := w.awaitAcks(ctx); err != nil {
		return errs.During("leaving", err)
	}
	w.awaitQuits(ctx)
	w.leaving.Store(true)
	w.agent.Post(fault.Leave{})
	for !isClosed(w.left) {
		if err := w.overErr(); err != nil && !isClosed(w.left) {
			return err
		}
		if err := ctx.Err(); err != nil {
			return errs.During("leaving: the other ranks have not agreed on the new view yet", err)
		}
		w.ground.Await(ctx, 0, w.left, w.isOver)
	}
	return nil
}

// acknowledged waits until all members have completed what this process has, in every group.
func (w *World) awaitAcks(ctx context.Context) error {
	begin := w.ground.Now()
	for _, g := range w.allGroups() {
		for d := 100 * time.Microsecond; w.group(g.id) != nil && !g.quitting.announced.Load() && !g.comm.Finished(); d = min(2*d, 5*time.Millisecond) {
			if g.comm.Current().Fail != "" && w.ground.Now()-begin > failedGroupWait {
				break
			}
			w.ground.Await(ctx, d, w.isOver)
			if err := w.overErr(); err != nil {
				return err
			}
			if err := ctx.Err(); err != nil {
				return fmt.Errorf("some members have not completed operation %d of group %x yet: %w", g.comm.Done(), g.id, err)
			}
		}
	}
	return nil
}

// Abort gives up at once, from any goroutine: of a subgroup, it fails it for good on all its members; of the world it is
// this process's loss. From its return on this process issues nothing in the group.
func (g *Group) Abort(reason string) {
	if g.id == worldID {
		g.w.abort(reason, fmt.Errorf("%w: aborted: %s", ErrClosed, reason))
		return
	}
	g.abort(reason)
}
