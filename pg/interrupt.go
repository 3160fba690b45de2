package pg

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// interruptions holds back what a cancellation or a panic would do to the other ranks. Such a process usually
// ends, and they should then see an ordinary loss. What follows depends on its program:
//
//   - It exits, or closes the group or the world: the rank is lost.
//   - It starts anything new: the group fails on all members. After a panic, only the step does.
//   - It does neither for the group's timeout: it is late for the ranks that wait for it.
//
// Any goroutine may use it.
type interruptions struct {
	ending atomic.Bool // the program has started nothing since an interruption
	mu     sync.Mutex
	list   []interruption
}

type interruption struct {
	group     uint64
	lateAfter time.Duration
	carryOn   func() // must not block
}

// onCarryOn has f called when the program starts anything new, unless it has quit the group by then.
func (g *groupCore) onCarryOn(f func()) {
	g.proc.interrupted.add(interruption{g.id, g.proc.ground.Now() + g.exchangeTimeout(), f})
}

func (x *interruptions) add(i interruption) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.list = append(x.list, i)
	x.ending.Store(true)
}

// carryOn records that the program starts something. A call whose context has ended does not count.
func (x *interruptions) carryOn(ctx context.Context) {
	if !x.ending.Load() || ctx.Err() != nil {
		return
	}
	x.mu.Lock()
	list := x.list
	x.list = nil
	x.ending.Store(false)
	x.mu.Unlock()
	for _, i := range list {
		i.carryOn()
	}
}

// forget drops the interruptions of a group that this rank has quit.
func (x *interruptions) forget(group uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.list = slices.DeleteFunc(x.list, func(i interruption) bool { return i.group == group })
}

// lateAfter returns the time until which this rank is not late in a group, or 0 if it was not interrupted there.
func (x *interruptions) lateAfter(group uint64) time.Duration {
	x.mu.Lock()
	defer x.mu.Unlock()
	if i := slices.IndexFunc(x.list, func(i interruption) bool { return i.group == group }); i >= 0 {
		return x.list[i].lateAfter
	}
	return 0
}

// isCancellation reports whether a context's error comes from a cancellation or an interrupt, and not a deadline.
func isCancellation(err error) bool { return err != nil && !errors.Is(err, context.DeadlineExceeded) }

// giveUp ends the group in this process, because a caller's context has ended during an operation. The group is
// never driven again, so nothing touches the caller's buffers any more. Only the returned error wraps err. Other
// callers get its text alone, since their contexts have not ended.
//
// In the world's group, this rank is lost at once. So is a joiner on probation, because it may have waited in a
// call that only it has made. Otherwise a deadline fails the group on all members.
func (p *pipeline) giveUp(what string, err error) error {
	p.gaveUpAt = p.comm.Done() + 1
	p.shutDown(fmt.Errorf("%w: rank %d gave up %s: %v", ErrClosed, p.proc.rank, what, err))
	switch reason := fmt.Sprintf("in %s: %v", what, err); {
	case p.id != worldID && p.proc.probation.isOn():
		p.proc.abort(reason, p.fatal)
	case p.id != worldID && isCancellation(err):
		p.onCarryOn(func() { p.requestFailure(reason) })
	default:
		p.requestFailure(reason)
	}
	return fmt.Errorf("%w: rank %d gave up %s: %w", ErrClosed, p.proc.rank, what, err)
}

// abandonGroup fails a group that the other members may have created, but this process has not.
func (w *World) abandonGroup(ctx context.Context, b groupOrigin, ranks []int, err error) {
	abandon := func() { w.router.abandon(b, ranks, err) }
	if isCancellation(ctx.Err()) {
		w.proc.interrupted.add(interruption{group: b.id, carryOn: abandon})
	} else {
		abandon()
	}
}

// drainOrQuit is drain for a process that leaves the world. It quits the groups whose operations it cannot
// complete: those in which it was interrupted, and its buffers if a step lacks its combine.
func (w *World) drainOrQuit(ctx context.Context) (quit bool, err error) {
	quitIf := func(match func(*Group) bool) {
		for _, g := range w.Groups() {
			if match(g) {
				quit = true
				_, _ = g.quit(context.WithoutCancel(ctx)) // it fails only if the world has ended
			}
		}
	}
	quitIf(func(g *Group) bool { return w.proc.interrupted.lateAfter(g.id) != 0 })
	_, err = w.drain(ctx)
	if errors.Is(err, ErrOutOfStep) {
		quitIf(func(g *Group) bool { return g.forEP.purpose.Load() != nil })
		_, err = w.drain(ctx)
	}
	return quit, err
}

// goodbyeTag is the tag of the messages that the torch backend exchanges before it closes a group.
const goodbyeTag = math.MaxUint32

// beginMessage is beginCall for a send or receive. A goodbye is a part of closing, and starts nothing new.
func (w *World) beginMessage(ctx context.Context, tag uint32) error {
	if tag == goodbyeTag {
		return w.beginClosing()
	}
	return w.beginCall(ctx)
}

// GiveUp treats the group as if a context had ended with err during one of its operations.
func (p epPort) GiveUp(err error) {
	d := &p.g.driver
	d.lock.reacquire()
	defer d.release()
	if d.pipe.fatal == nil {
		_ = d.pipe.giveUp("an operation", err)
	}
}

// OnCarryOn has f called when the program starts anything new, unless it has quit the group by then.
func (p epPort) OnCarryOn(f func()) { p.g.onCarryOn(f) }

// CarryOn records that the program starts a step.
func (p epPort) CarryOn(ctx context.Context) { p.g.proc.interrupted.carryOn(ctx) }
