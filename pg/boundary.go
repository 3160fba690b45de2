package pg

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/flight"
)

// MaxAttach is the most bytes that a member can attach for a joiner at a Boundary.
const MaxAttach = 16 << 20

// Passed is the result of a Boundary. It is equal on all members.
type Passed struct {
	Count  uint64 // the number of this Boundary; a joiner counts on from World.Joined().Boundary
	Joined []int  // the world ranks that were admitted here
}

// Entered implements agent.Host.
func (h worldHost) Entered() uint64 { return h.boundaries.count() }

// Hold implements agent.Host.
func (h worldHost) Hold(count uint64, joiners fault.Set) { h.gate.hold(count, joiners) }

// Release implements agent.Host.
func (h worldHost) Release() { h.gate.release() }

// Newcomers returns the ranks for which processes are asking to join. They are admitted when all members have reached the next Boundary.
func (w *World) Newcomers() Set { return w.gate.waitingJoiners() }

// Boundary marks a point at which joiners may be admitted. All members must call it at the same points of the program, for example once
// in each step. If no joiner is waiting, it only increments a counter. Otherwise it completes everything that this process has issued
// and waits for the members to agree, so Active includes the joiners when it returns.
//
// attach may be nil. It returns the bytes that a joiner receives, such as the step number. It is called only when a joiner is about to
// be admitted, possibly more than once. If it cannot produce them it should cancel ctx, and no joiner is admitted here.
//
// When a joiner's Join returns, it is in the Boundary at which it was admitted, and continues as the members do after that. If it calls
// Boundary before its first operation, because its step begins that way, the call counts as that same Boundary, and at once returns what
// the members got. It must skip the calls that they made before, such as an opening Barrier. If such a call differs from theirs, it is evicted alone.
//
// After an error, such as the end of ctx, the process is still in the Boundary. Calling Boundary again before anything else repeats it.
// If a group has several unreported losses and the members are already voting on the admission, that error waits for the vote.
//
// No joiner is admitted at a Boundary that any member reaches between a dispatch and its result. That member logs a warning, and goes on.
//
// A member that keeps the others waiting here for Options.Timeout is late, and is evicted as in any operation.
//
// Boundary never returns a RankLost. The next operation does. In each group that a joiner enters, the losses that have not been reported
// yet merge into one.
//
// attach may return at most MaxAttach bytes.
func (w *World) Boundary(ctx context.Context, attach func() []byte) (Passed, error) {
	if w.boundaries.takeJustJoined() {
		n := w.boundaries.count()
		return Passed{n, w.gate.admittedAt(n)}, w.proc.reportOver()
	}
	w.proc.interrupted.carryOn(ctx)
	n, again := w.boundaries.enterBoundary()
	w.proc.probation.countBoundary()
	faultpoint.Hit(faultpoint.BoundaryEnter)
	if !again && !w.gate.isHolding() {
		if err := w.proc.overErr(); err != nil {
			w.proc.returningError()
			return Passed{Count: n}, err
		}
		w.track.PassedBoundary()
		return Passed{Count: n}, nil
	}
	l := w.track.BeginLocal(&flight.Call{Op: ops.Boundary, Seq: n}, w.messages.epoch(), w.proc.ground.Now())
	p, err := w.waitInBoundary(ctx, n, attach)
	if errors.Is(err, errBusy) {
		err = nil
	}
	w.boundaries.setFailed(err != nil)
	w.track.EndLocal(l, outcomeOf(err), w.messages.epoch())
	if err != nil {
		w.proc.returningError()
	} else if len(p.Joined) > 0 {
		w.welcomeJoiners(ctx)
	}
	return p, err
}

// waitInBoundary is the slow path of Boundary n, while a joiner is waiting. It follows the steps of admissionGate.
func (w *World) waitInBoundary(ctx context.Context, n uint64, attach func() []byte) (_ Passed, err error) {
	reported, due, warned := uint64(0), w.opts.Timeout, w.proc.ground.Now()
	var waited stopwatch
	since := warned
	merges := false // the admission would merge losses
	defer func() {
		if err != nil && reported != 0 && w.proc.overErr() == nil {
			w.withdrawReady(merges)
		}
	}()
	for {
		if err := w.proc.overErr(); err != nil {
			return Passed{Count: n}, err
		}
		wait, hold := w.gate.check(n)
		if wait == nil {
			return Passed{n, w.gate.admittedAt(n)}, nil
		}
		if hold != reported && hold != 0 { // a new leader needs a new report
			losses, err := w.drain(ctx)
			if errors.Is(err, ErrOutOfStep) && reported == 0 {
				w.passBusy(n, err)
				return Passed{Count: n}, errBusy
			} else if err != nil {
				return Passed{Count: n}, err
			}
			faultpoint.Hit(faultpoint.BoundaryStop)
			var b []byte
			if attach != nil {
				b = attach()
				if err := ctx.Err(); err != nil {
					return Passed{Count: n}, errs.During(fmt.Sprintf("Boundary %d, while attaching state for the joining rank", n), err)
				}
			}
			state, err := w.encodeAttach(losses, b)
			if err != nil {
				return Passed{Count: n}, fmt.Errorf("serry: Boundary %d: %w", n, err)
			}
			for _, es := range losses {
				merges = merges || len(es) > 1
			}
			reported = hold
			w.proc.agent.Do(func() { w.reportReady(n, hold, state) })
		}
		begin := w.proc.ground.Now()
		if waited.read(begin) >= due {
			w.boundaryOverdue(n * min(hold, 1))
			due = waited.read(begin) + w.proc.overduePause(waited.read(begin)-w.opts.Timeout)
		}
		w.gate.beginWait()
		w.proc.obs.card.Held(n, since)
		w.proc.ground.Await(ctx, min(longestGap, due-waited.read(begin)), wait)
		w.proc.obs.card.Held(0, 0)
		w.proc.waits.add(w.proc.ground.Now() - begin)
		w.gate.endWait()
		if err := ctx.Err(); err != nil {
			return Passed{Count: n}, fmt.Errorf("serry: waiting in Boundary %d for a joining rank to be admitted: %w", n, err)
		}
		if now := w.proc.ground.Now(); now-warned >= warnEvery {
			warned = now
			w.proc.log.Warn("waiting in Boundary to admit a rank; check that all members call Boundary at the same points", "boundary", n)
		}
	}
}

// errBusy is the result of waitInBoundary if the caller has steps in flight. The program does not see it.
var errBusy = errors.New("steps are in flight")

// passBusy lets a caller with steps in flight go on from Boundary n. The joiners wait for a later one.
func (w *World) passBusy(n uint64, why error) {
	w.gate.pass()
	w.proc.agent.Post(fault.Busy{Count: n})
	warned := w.gate.warned.Swap(true)
	if !warned {
		w.proc.log.Warn("joining ranks must wait for a Boundary that no step crosses: "+
			"finish all steps before the Boundary, at least now and then",
			"ranks", w.Newcomers().Slots(), "cause", errs.Bare(why))
	}
}

// beginCall records that the program has left its last Boundary. Every operation calls it first, even one that then only returns a loss.
// It fails if this process is leaving.
func (w *World) beginCall(ctx context.Context) error {
	w.proc.interrupted.carryOn(ctx)
	return w.beginClosing()
}

// beginClosing is beginCall for a call that a process also makes on its way out.
func (w *World) beginClosing() error {
	w.boundaries.moveOn()
	w.proc.waits.noteCall()
	if w.proc.reportOver() == nil && w.proc.life.isLeaving() {
		return errLeaving
	}
	return nil
}

// drain completes everything that this process has issued. It returns, by group, the losses that the next calls will report.
func (w *World) drain(ctx context.Context) (map[uint64][]*RankLost, error) {
	losses := map[uint64][]*RankLost{}
	for _, g := range w.Groups() {
		pending, err := g.driver.drain(ctx, &g.forEP.uncombined, w.gate.onlyIfQuiet.Load())
		if err != nil {
			return nil, err
		}
		losses[g.id] = pending
	}
	return losses, nil
}

// reportReady tells the protocol that the caller waits in Boundary n with all operations complete. It runs on the event loop.
func (w *World) reportReady(n, hold uint64, state []byte) {
	if !w.gate.isCurrent(hold) {
		return // a view change may have added a loss that state lacks; the caller reports again for the new hold
	}
	ev := fault.Quiet{Count: n, Attach: state}
	for _, g := range w.Groups() {
		seq := g.comm.Done()
		ev.Groups = append(ev.Groups, fault.GroupDone{Group: g.id, Issued: seq, Done: []fault.Done{{Slot: w.proc.rank, Seq: seq}}})
	}
	w.proc.agent.Step(ev)
}

// withdrawReady undoes reportReady before the caller can issue anything, because a joiner may be admitted only while all members wait.
// If this process has already promised the admission, its groups are closed, and new operations come after the admission.
//
// A pending loss does not wait for that, however. So if the admission would merge losses, withdrawReady waits until the ballot that
// this process has promised is decided, or else it could report one by one what the other ranks report at once. The membership protocol
// ends that wait, at the latest after Config.QuorumTimeout.
func (w *World) withdrawReady(merges bool) {
	for {
		heard, promised := make(chan struct{}), false
		w.proc.agent.Do(func() {
			w.proc.agent.Step(fault.Quiet{})
			promised = w.promisedEpoch > w.views.epoch()
			close(heard)
		})
		w.proc.ground.Await(context.Background(), loopTimeout, heard, w.proc.life.ended())
		if !merges || w.proc.overErr() != nil || !isClosed(heard) || !promised {
			return
		}
		w.proc.ground.Await(context.Background(), time.Millisecond)
	}
}

// warnEvery is how often a long wait in a Boundary is logged.
const warnEvery = 5 * time.Second
