package pg

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/p2p"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Work is an operation that Start has issued. Wait for it, or ask whether it is Done; its buffers belong to it until then.
type Work struct {
	g         *Group
	op        collectives.Op
	pair      *Pair
	started   time.Duration
	err       error
	res       Result
	async     bool // by Start: nobody asks for its Version afterwards
	kind      collectives.Kind
	seq       uint64
	done      atomic.Bool
	listeners atomic.Pointer[listener]
	parts     [2][]int  // scratch for those of a call: in, out
	msg       *p2p.Call // a send or a receive, and no operation
	from      int
	trace     telemetry.Trace
}

// ear hears of the end of a Work.
type listener struct {
	f    func()
	ch   chan struct{}
	next *listener
}

// listen adds one.
func (w *Work) addListener(e *listener) {
	for e.next = w.listeners.Load(); !w.listeners.CompareAndSwap(e.next, e); e.next = w.listeners.Load() {
	}
	if w.done.Load() {
		w.notifyListeners()
	}
}

func (w *Work) notifyListeners() {
	for e := w.listeners.Swap(nil); e != nil; e = e.next {
		if e.ch != nil {
			close(e.ch)
			continue
		}
		go func() {
			defer bug.Caught()
			defer w.g.w.guard()
			e.f()
		}()
	}
}

// over says that the Work has ended. Its outcome is there already.
func (w *Work) markDone() {
	w.done.Store(true)
	if w.listeners.Load() != nil {
		w.notifyListeners()
	}
}

// Then has f called once when the Work has ended, well or not: here, if it has, else on a goroutine of its own, so that f may
// wait and call what it likes. Nobody needs to wait for the Work.
func (w *Work) Then(f func()) {
	if w.done.Load() {
		f()
		return
	}
	w.addListener(&listener{f: f})
	w.wakeWorker()
}

// hurry has the progress goroutine attend to an operation whose caller wants to know of its end, but does not drive it.
func (w *Work) wakeWorker() {
	if w.msg == nil && w.g.worker.isDozing() {
		w.g.worker.wake()
	}
}

// From is the rank that has sent what a receive has got, once it has ended; -1 of anything else.
func (w *Work) From() int {
	if w.msg == nil || !w.done.Load() {
		return p2p.Anybody
	}
	return w.from
}

func (w *Work) phase() uint8 {
	if w.pair != nil && w.pair.combining && !w.pair.single {
		return 1
	}
	return 0
}

// finish ends the operation, and its waits in other goroutines; who calls it has the turn.
func (w *Work) finish(err error) {
	if w.done.Load() {
		return
	}
	w.err = err
	w.g.collectiveFailed(err)
	if v := w.op.Ver; v != nil {
		w.g.w.seenEpoch.raise(v.Epoch)
		if err == nil {
			w.res = Result{Seq: w.op.Seq, Epoch: v.Epoch, Active: v.Active}
			w.res.Plan, w.res.Reordered = w.op.Plan()
		}
	}
	if w.g.track.On() && w.op.Ver != nil {
		w.g.trackEnd(w)
	}
	w.op.End()
	if w.pair != nil {
		w.pair.half.End()
		w.pair.half.Ver = nil
	}
	if w.async || w.pair != nil {
		w.op.Ver = nil // with it goes the memory of its dead
	}
	w.markDone()
	if w.g.lock.hasWaiters() {
		w.g.lock.notifyEnded(w)
	}
}

func (w *Work) recycle() {
	w.pair, w.started, w.err, w.res, w.op.Ver = nil, 0, nil, Result{}, nil // with a Version goes the memory of its dead
	w.done.Store(false)
}

// Done says that the operation has ended, well or not, without waiting.
func (w *Work) Done() bool {
	if w.done.Load() {
		return true
	}
	w.wakeWorker()
	return false
}

// Outcome is how a Work that is Done has ended, without waiting. It returns a loss without taking notice of it: the group goes on
// only after a call that waits has returned that (see Options.ManualResume).
func (w *Work) Outcome() (Result, error) { return w.res, w.err }

// Cancel ends a send or a receive that still waits, with why; from its return on nothing touches the buffer. What has begun to go
// goes on as long as the link has room.
func (w *Work) Cancel(why error) {
	w.msg.Cancel(why)
	_, _ = w.Wait(context.Background())
}

// Wait waits until the operation has ended, and drives the group meanwhile, unless another goroutine does. If ctx ends
// first, only the waiting ends. Errors of the operation are those of a blocking one (Group); they stay. Several goroutines
// may wait for the same Work. That of a message has no Result. If the world is over and a Fill or Take does not return, the
// waiting ends too, with context.DeadlineExceeded.
func (w *Work) Wait(ctx context.Context) (Result, error) {
	g := w.g
	if w.msg != nil {
		return w.res, w.waitMessage(ctx)
	}
	err := w.wait(ctx)
	if w.done.Load() {
		g.collectiveFailed(w.err) // again: the program may have issued others since it failed
		if _, ok := w.err.(*RankLost); !ok || g.opts.ManualResume {
			if w.err != nil {
				g.w.recorder.Wait()
			}
			return w.res, w.err
		}
		err = g.acquire(ctx)
		if err == nil { // the loss is returned by this call: the group goes on
			defer g.release()
			return w.res, g.report(w)
		}
		if g.w.overErr() != nil {
			return w.res, w.err
		}
	}
	return Result{}, errs.During(fmt.Sprintf("waiting for %v %d", w.kind, w.seq), err)
}

func (w *Work) wait(ctx context.Context) (err error) {
	g := w.g
	if w.done.Load() {
		return nil
	}
	held := g.lock.tryLockFair()
	if !held {
		held, err = g.awaitLock(ctx, needEnd, w)
		if !held {
			if err != nil && g.w.overErr() != nil {
				return g.releaseBuffers(ctx, w)
			}
			return err
		}
	}
	defer func() {
		if held {
			g.release()
		}
	}()
	held, err = g.stepUntil(ctx, func() bool { return g.advance() }, w.done.Load, w)
	return err
}

// Start issues an operation and returns, without waiting for peers. Its buffers are described in collectives.Call (the parts
// as in Do), and belong to the Work until that is done.
//
// Any number may be outstanding; those beyond the first Options.Depth have no bytes in flight. If another goroutine is in
// an operation of the group, Start waits until that has ended the step that it is in (see Group). Only if that does not end
// in Options.Timeout, because a Fill or Take does not return, the error wraps context.DeadlineExceeded, and nothing was
// issued. ErrClosed, ErrEvicted, ErrNoQuorum: the world is over. *collectives.ErrBadCall: the call makes no sense, and
// nothing was issued. For what else happened to the group the Work fails, not Start.
func (g *Group) Start(call *collectives.Call) (*Work, error) {
	if err := g.w.beginCall(); err != nil {
		return nil, err
	}
	if err := g.acquireIn(g.opts.Timeout); err != nil {
		return nil, err
	}
	defer g.release()
	w := &Work{g: g, async: true}
	w.op.Call = *call
	if err := g.applyEpochs(); err != nil {
		w.finish(err)
		return w, nil
	}
	if e := g.losses.oldestPending(); e != nil {
		w.finish(e)
		return w, nil
	}
	if g.losses.failure() != nil {
		w.finish(g.losses.failure())
		return w, nil
	}
	if a := g.aborted.Load(); a != nil {
		w.finish(a)
		return w, nil
	}
	if err := w.setParts(nil); err != nil {
		return nil, err
	}
	if err := g.begin(w); err != nil {
		w.op.End()
		return nil, err
	}
	w.kind, w.seq = call.Kind, w.op.Seq // what its op says may end with it
	g.worker.startOnce(func() { g.w.ground.Go(g.progressLoop) })
	g.advance()
	if w.done.Load() && g.queue.empty() {
		return w, nil
	}
	if !w.done.Load() {
		g.trackIssue(w)
	}
	g.worker.noteStart()
	if !g.worker.isDozing() || !g.queueCanWait() {
		g.worker.wake()
	}
	return w, nil
}
