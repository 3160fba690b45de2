package pg

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/witness"
)

// failedGroupWait limits how long Leave waits for a failed group, in which a rank that gave up completes nothing more.
const failedGroupWait = time.Second

// askTime is added to a timeout, so that a member that does not respond is evicted before Leave stops waiting.
const askTime = 2 * time.Second

var errLeaving = fmt.Errorf("%w: this rank is leaving; call Leave again until it succeeds", ErrClosed)

// Leave takes this process out of the world in an orderly way, and closes the World. It first completes everything that was issued, and
// waits until the other members need none of its data. It must not be called during another call's operation. A member that keeps it
// waiting for the group's timeout, and does not respond, is evicted. If a member responds, but does not complete a Pair or a
// step of package ep in that time, Leave goes on without waiting for it. For a step that this rank has not combined, the others see a loss.
//
// If ctx ends during that wait, this process is still a member. If it ends later, before the others have agreed on the new view, the
// process is leaving: they will continue without it, new operations fail with ErrClosed, and Leave may be called again to wait.
func (w *World) Leave(ctx context.Context) error {
	defer w.proc.reportOver()
	if !w.proc.life.hasLeft() {
		if err := w.requestLeave(ctx); err != nil && !errors.Is(err, errTooSmall) {
			return err
		}
	}
	w.proc.ground.Await(context.Background(), time.Millisecond) // lets the last frames go out
	if w.proc.life.leftLast() {
		w.endWitness(func(x witness.Witness) { bootstrap.RemoveRegister(ctx, x, w.proc.log) })
	}
	return w.Close()
}

// requestLeave returns when the other members have agreed on a view without this process.
func (w *World) requestLeave(ctx context.Context) error {
	if err := w.proc.overErr(); err != nil {
		return err
	}
	var wait leaveWait
	for _, g := range w.Groups() { // a peer that has closed a group, even meanwhile, may no longer answer for it
		for d := 100 * time.Microsecond; !g.closed.Load() && !g.comm.Failed() && g.messages.box.Sending() && w.proc.overErr() == nil; d = min(2*d, 5*time.Millisecond) {
			if err := ctx.Err(); err != nil {
				return errs.During("leaving: sent messages have not been delivered yet", err)
			}
			wait.check(g)
			w.proc.ground.Await(ctx, d, w.proc.life.ended())
		}
	}
	unfinished, err := w.drainOrQuit(ctx)
	if err != nil {
		return err
	}
	for _, g := range w.groups.all() {
		g.comm.Tell()
	}
	if err := w.awaitAcks(ctx, &wait); err != nil {
		return errs.During("leaving", err)
	}
	if !unfinished { // otherwise the others are not finishing too, and must see the loss soon
		w.awaitQuits(ctx)
	}
	w.proc.reportEnd(true)
	w.proc.life.markLeaving()
	w.proc.agent.Post(fault.Leave{})
	for !w.proc.life.hasLeft() {
		if err := w.proc.overErr(); err != nil && !w.proc.life.hasLeft() {
			return err
		}
		if err := ctx.Err(); err != nil {
			return errs.During("leaving: the other ranks have not agreed on the new view yet", err)
		}
		w.proc.ground.Await(ctx, 0, w.proc.life.left(), w.proc.life.ended())
	}
	return nil
}

// leaveWait applies the groups' timeouts to the waits of one Leave.
type leaveWait struct {
	waited     stopwatch
	reportedAt time.Duration
}

// check reports the group's last operation as overdue once its timeout has expired. All members have arrived at that operation, so only
// one that does not respond counts as late.
func (l *leaveWait) check(g *Group) {
	waited := l.waited.read(g.proc.ground.Now())
	if waited < g.opts.Timeout || waited-l.reportedAt < g.proc.overduePause(l.reportedAt-g.opts.Timeout) {
		return
	}
	l.reportedAt = waited
	g.proc.agent.Do(func() {
		if g.w.groups.get(g.id) != nil {
			g.proc.agent.Step(fault.Overdue{Group: g.id, Seq: g.comm.Done(), Missing: g.comm.Current().Active})
		}
	})
}

// awaitAcks waits until, in every group, all members have completed the operations that this process has.
func (w *World) awaitAcks(ctx context.Context, wait *leaveWait) error {
	begin := w.proc.ground.Now()
	defer w.proc.waits.leaving.Store(false)
	for _, g := range w.groups.all() {
		for d := 100 * time.Microsecond; w.groups.get(g.id) != nil && !g.quitting.announced.Load() && !g.comm.Finished(); d = min(2*d, 5*time.Millisecond) {
			if g.comm.Current().Fail != "" && w.proc.ground.Now()-begin > failedGroupWait {
				break
			}
			// Only a member's program completes a Pair, and it may hang, or wait for this rank.
			w.proc.waits.leaving.Store(g.opts.Pairs)
			if g.opts.Pairs && w.proc.ground.Now()-begin-askTime > g.exchangeTimeout() {
				break
			}
			wait.check(g)
			w.proc.ground.Await(ctx, d, w.proc.life.ended())
			if err := w.proc.overErr(); err != nil {
				return err
			}
			if err := ctx.Err(); err != nil {
				return fmt.Errorf("some members have not completed operation %d of group %x yet: %w", g.comm.Done(), g.id, err)
			}
		}
	}
	return nil
}

// Abort gives up at once, and may be called from any goroutine. On a subgroup, it fails the group permanently for all members. On the
// world's group, it ends this process's membership, and the others see a lost rank. After it returns, this process issues nothing in the
// group.
func (g *Group) Abort(reason string) {
	if g.id == worldID {
		g.proc.abort(reason, fmt.Errorf("%w: aborted: %s", ErrClosed, reason))
		return
	}
	g.abort(reason)
}
