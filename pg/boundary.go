package pg

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/flight"
)

// MaxAttach is how much a member can attach for a newcomer at a Boundary.
const MaxAttach = 16 << 20

// Passed says what a Boundary came to, alike on all members.
type Passed struct {
	Count  uint64 // Boundaries entered, this one included; a newcomer's World.Joined().Boundary continues it
	Joined []int  // slots of the newcomers that entered here
}

// Entered implements agent.Host.
func (h worldHost) Entered() uint64 { return h.boundaries.count() }

// Hold implements agent.Host.
func (h worldHost) Hold(count uint64, joiners fault.Set) { h.gate.hold(count, joiners) }

// Release implements agent.Host.
func (h worldHost) Release() { h.gate.release() }

// Newcomers returns the ranks for which processes are asking to join. They are admitted when all members have reached the next Boundary.
func (w *World) Newcomers() Set { return w.gate.waitingJoiners() }

// Boundary is where newcomers enter: every member calls it at the same places of its program, once in a step say. When
// nobody waits to come in it costs a counter. Otherwise everything that this process has issued is completed, the members
// agree, and the group's Active set and version change before it returns. attach (or nil) gives the bytes that a newcomer
// gets, the step number say; it is called only when one is about to enter, perhaps more than once. If it cannot give them it ends
// ctx: then nobody enters here.
//
// A newcomer whose Join has returned stands in the Boundary at which it entered: it goes on as the members do after that
// one. So if it calls Boundary before its first operation, because that is how the step begins, the call is that Boundary:
// it returns at once what it returned to the others.
//
// After an error, of ctx say, the process stands there still: if it calls Boundary again before anything else, that is the same one.
//
// A member that keeps the others waiting here for Options.Timeout is late, and is evicted as in any operation.
//
// It does not report a RankLost: the next operation does.
//
// What attach gives is at most MaxAttach bytes.
func (w *World) Boundary(ctx context.Context, attach func() []byte) (Passed, error) {
	if w.boundaries.takeJustJoined() {
		n := w.boundaries.count()
		return Passed{n, w.gate.admittedAt(n)}, w.overErr()
	}
	n, again := w.boundaries.enterBoundary()
	faultpoint.Hit(faultpoint.BoundaryEnter)
	if !again && !w.gate.isHolding() {
		if err := w.overErr(); err != nil {
			w.recorder.Wait()
			return Passed{Count: n}, err
		}
		w.track.PassedBoundary()
		return Passed{Count: n}, nil
	}
	l := w.track.BeginLocal(&flight.Call{Op: ops.Boundary, Seq: n}, w.cursor.epoch(), w.ground.Now())
	p, err := w.waitInBoundary(ctx, n, attach)
	w.boundaries.setFailed(err != nil)
	w.track.EndLocal(l, outcomeOf(err), w.cursor.epoch())
	if err != nil {
		w.recorder.Wait()
	}
	return p, err
}

// stop is Boundary n while somebody waits to come in.
func (w *World) waitInBoundary(ctx context.Context, n uint64, attach func() []byte) (_ Passed, err error) {
	reported, due, warned := uint64(0), w.ground.Now()+w.opts.Timeout, w.ground.Now()
	defer func() {
		if err != nil && reported != 0 && w.overErr() == nil {
			w.withdrawReady()
		}
	}()
	for {
		if err := w.overErr(); err != nil {
			return Passed{Count: n}, err
		}
		wait, hold := w.gate.check(n)
		if wait == nil {
			return Passed{n, w.gate.admittedAt(n)}, nil
		}
		if hold != reported && hold != 0 { // another coordinator may have taken over before we looked
			losses, err := w.drain(ctx)
			if err != nil {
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
			if len(b) > MaxAttach {
				return Passed{Count: n}, fmt.Errorf("serry: Boundary %d: attach returned %d bytes for the joining rank; the limit is %d", n, len(b), MaxAttach)
			}
			reported = hold
			w.agent.Do(func() { w.reportReady(n, losses, b) })
		}
		begin := w.ground.Now()
		if begin >= due {
			w.boundaryOverdue(n * min(hold, 1))
			due = begin + overdueInterval
		}
		w.gate.beginWait()
		w.card.Held(n, begin)
		w.ground.Await(ctx, min(warnEvery, due-begin), wait)
		w.card.Held(0, 0)
		w.waits.end(w.ground.Now() - begin)
		w.gate.endWait()
		if err := ctx.Err(); err != nil {
			return Passed{Count: n}, fmt.Errorf("serry: waiting in Boundary %d for a joining rank to be admitted: %w", n, err)
		}
		if now := w.ground.Now(); now-warned >= warnEvery {
			warned = now
			w.log.Warn("waiting in Boundary to admit a rank; check that all members call Boundary at the same points", "boundary", n)
		}
	}
}

// goesOn is called by every operation, whatever comes of it: also one that only returned a loss was called after the Boundary. The
// error is that of a process that leaves.
func (w *World) beginCall() error {
	w.boundaries.moveOn()
	if w.leaving.Load() && w.overErr() == nil {
		return errLeaving
	}
	return nil
}

// drain completes everything that this process has issued, and returns the losses that its next calls will return.
func (w *World) drain(ctx context.Context) (map[uint64][]*RankLost, error) {
	losses := map[uint64][]*RankLost{}
	for _, g := range w.Groups() {
		if err := g.acquire(ctx); err != nil {
			return nil, err
		}
		var err error
		if g.uncombined.Load() > 0 && !g.comm.Failed() && g.aborted.Load() == nil {
			err = fmt.Errorf("%w: Boundary while a dispatch of group %x is not combined", ErrOutOfStep, g.id)
		}
		for err == nil && !g.queue.empty() {
			last := g.queue.tail()
			if last.pair != nil {
				err = fmt.Errorf("%w: Boundary while dispatch %d of group %x is not combined", ErrOutOfStep, last.op.Seq, g.id)
				break
			}
			if e := g.drive(ctx, last); e != nil && !last.done.Load() {
				err = e
			}
		}
		losses[g.id] = g.unreportedLosses()
		g.release()
		if err != nil {
			return nil, err
		}
	}
	return losses, nil
}

// quiet tells the machine, on the loop, that the caller stands in Boundary n with everything complete.
func (w *World) reportReady(n uint64, losses map[uint64][]*RankLost, attach []byte) {
	ev := fault.Quiet{Count: n, Attach: w.encodeAttach(losses, attach)}
	for _, g := range w.Groups() {
		seq := g.comm.Done()
		ev.Groups = append(ev.Groups, fault.GroupDone{Group: g.id, Issued: seq, Done: []fault.Done{{Slot: w.worldRank, Seq: seq}}})
	}
	w.agent.Step(ev)
}

// unquiet takes quiet back, before the caller issues anything: a newcomer enters where all members stand, or not at all. Where the
// machine has promised to let it in, the words of its groups are closed, and what is issued now comes after its entry.
func (w *World) withdrawReady() {
	heard := make(chan struct{})
	w.agent.Do(func() {
		w.agent.Step(fault.Quiet{})
		close(heard)
	})
	w.ground.Await(context.Background(), loopTimeout, heard, w.isOver)
}

// warnEvery is how often a Boundary that takes long says what it waits for.
const warnEvery = 5 * time.Second
