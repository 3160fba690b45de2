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

// Work is an asynchronous operation, send or receive. Its buffers belong to it until it has ended: see Wait and Done.
type Work struct {
	d         *driver
	op        collectives.Op
	exchange  *exchange // nil for other operations
	started   time.Duration
	err       error
	res       Result
	async     bool // issued by Start, so its Version is not needed after the end
	kind      collectives.Kind
	seq       uint64
	done      atomic.Bool
	listeners atomic.Pointer[listener]
	parts     [2][]int  // storage for the call's InParts and OutParts
	msg       *p2p.Call // not nil for a send or receive, which does not use op
	from      int
	trace     telemetry.Trace
}

// listener is notified when a Work ends: ch is closed, or else f is called.
type listener struct {
	f    func()
	ch   chan struct{}
	next *listener
}

// addListener registers e. If the Work has already ended, e is notified at once.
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
			defer w.d.proc.guard()
			e.f()
		}()
	}
}

// markDone publishes the end of the Work. Its result and error must be set before.
func (w *Work) markDone() {
	w.done.Store(true)
	if w.listeners.Load() != nil {
		w.notifyListeners()
	}
}

// Then calls f once when the Work has ended, with or without an error. If it has ended already, f runs before Then returns. Otherwise f
// runs on its own goroutine, and may block or call the group. The Work makes progress without a call of Wait.
func (w *Work) Then(f func()) {
	if w.done.Load() {
		f()
		return
	}
	w.addListener(&listener{f: f})
	w.wakeWorker()
}

// wakeWorker wakes a dozing progress goroutine, because a caller is interested in the operation's end but does not drive it.
func (w *Work) wakeWorker() {
	if w.msg == nil && w.d.lock.worker.isDozing() {
		w.d.lock.worker.wake()
	}
}

// From returns the sender's rank for a receive that has ended, and -1 for any other Work.
func (w *Work) From() int {
	if w.msg == nil || !w.done.Load() {
		return p2p.Anybody
	}
	return w.from
}

func (w *Work) phase() uint8 { return w.waitsFor().Phase }

func (w *Work) recycle() {
	w.exchange, w.started, w.err, w.res, w.op.Ver = nil, 0, nil, Result{}, nil // a Version keeps dead members' memory mapped
	w.done.Store(false)
}

// Done reports whether the operation has ended, with or without an error. It does not wait.
func (w *Work) Done() bool {
	if w.done.Load() {
		return true
	}
	w.wakeWorker()
	return false
}

// Outcome returns the result of a Work that is Done, without waiting. It does not acknowledge a RankLost: the group continues only after
// a waiting call has returned that loss, or after Resume.
func (w *Work) Outcome() (Result, error) { return w.res, w.err }

// Cancel ends a send or receive that is still waiting, with the error why. After it returns, nothing touches the buffer. A message that
// is partly sent continues as long as the link has room.
func (w *Work) Cancel(why error) {
	w.msg.Cancel(why)
	_, _ = w.Wait(context.Background())
}

// Wait waits until the operation has ended. It drives the group meanwhile, unless another goroutine does. If ctx ends first, Wait
// returns and the operation continues. Several goroutines may wait for the same Work.
//
// The errors are those of a blocking operation (see [Group]), and later calls return the same one. A send or receive has no Result. If
// the world has ended and a Fill or Take callback does not return, Wait fails with context.DeadlineExceeded.
func (w *Work) Wait(ctx context.Context) (Result, error) {
	d := w.d
	if w.msg != nil {
		return w.res, w.waitMessage(ctx)
	}
	err := w.wait(ctx)
	if w.done.Load() {
		d.reports.collectiveFailed(w.err) // again: the program may have issued others since it failed
		if _, ok := w.err.(*RankLost); !ok || d.opts.ManualResume {
			if w.err != nil {
				d.proc.returningError()
			}
			return w.res, w.err
		}
		err = d.lock.acquire(ctx)
		if err == nil { // returning the loss acknowledges it
			defer d.release()
			return w.res, d.pipe.report(w)
		}
		if d.proc.overErr() != nil {
			return w.res, w.err
		}
	}
	return Result{}, errs.During(fmt.Sprintf("waiting for %v %d", w.kind, w.seq), err)
}

func (w *Work) wait(ctx context.Context) (err error) {
	d := w.d
	if w.done.Load() {
		return nil
	}
	held := d.lock.tryLockFair()
	if !held {
		held, err = d.lock.awaitLock(ctx, needEnd, w)
		if !held {
			if err != nil && d.proc.overErr() != nil {
				return d.releaseBuffers(ctx, w)
			}
			return err
		}
	}
	defer func() {
		if held {
			d.release()
		}
	}()
	held, err = d.stepUntil(ctx, func() bool { return d.pipe.advance() }, w.done.Load, w)
	return err
}
