package pg

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/pg/internal/errs"
)

// driver runs a group's pipeline on whichever goroutine holds the progress lock: a caller that waits for its operation, or else the
// group's progress goroutine. The comments call that goroutine the driver, too. Running operations on the caller's own goroutine saves
// the two thread switches that would take longer than a small operation.
//
// The driver decides how to wait between steps, and when to hand the lock to another caller. Any goroutine may use lock. The other
// fields belong to its holder, except where their types say otherwise.
type driver struct {
	*groupCore
	lock     progressLock
	pipe     pipeline
	waiting  waitReporter
	spreader spreader
	ctxWaker contextWaker
	sibling  sibling

	beforeDrain atomic.Pointer[func(context.Context)] // see epPort.BeforeAdmission

	attending bool // the holder polls the links in place of the event loop (inlinereceive.go)
}

// acquireIn is lock.acquire with a timeout, for a caller without a context.
func (d *driver) acquireIn(limit time.Duration) error {
	if d.lock.tryLockFair() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	err := d.lock.acquireSlow(ctx)
	if err != nil && ctx.Err() != nil && d.proc.overErr() == nil {
		return fmt.Errorf("serry: nothing was issued: another call has blocked group %x for %v: %w", d.id, limit, err)
	}
	return err
}

// releaseTimeout is how long a driver's last step may take after the world has ended.
const releaseTimeout = time.Second

// releaseBuffers fails the group's operations after the world has ended, or waits until the current driver has failed w, if that is not
// nil. Until then, peers and links may still read their buffers. Its error therefore does not wrap the world's, which the caller would
// take for the end of the operation.
func (d *driver) releaseBuffers(ctx context.Context, w *Work) error {
	c := d.lock.addWaiter(needLock, w)
	for end := d.proc.ground.Now() + releaseTimeout; !d.lock.tryLock(); {
		if w != nil && w.done.Load() {
			d.lock.removeWaiter(c, false)
			return nil
		}
		left := end - d.proc.ground.Now()
		if left <= 0 || ctx.Err() != nil {
			d.lock.removeWaiter(c, false)
			return fmt.Errorf("the world has ended (%s), but group %x still uses the buffers of its operations: a Fill or Take callback of another call has not returned: %w",
				errs.Bare(d.proc.overErr()), d.id, cmp.Or(ctx.Err(), context.DeadlineExceeded))
		}
		d.proc.ground.Await(ctx, left, c.wake)
	}
	d.lock.removeWaiter(c, true)
	defer d.release()
	_ = d.pipe.applyEpochs()
	return nil
}

// handOver releases the progress lock to a waiter. It returns when it has the lock again (held), w has ended (over), or ctx has.
func (d *driver) handOver(ctx context.Context, w *Work) (held, over bool, err error) {
	n := needEnd
	if w.exchange != nil {
		n = needPair
	}
	c := d.lock.addWaiter(n, w)
	d.release()
	for end := d.proc.life.ended(); ; {
		d.proc.ground.Await(ctx, 0, c.wake, end)
		err = ctx.Err()
		if end != nil && isClosed(end) { // the world has ended: take the lock, so that the next step fails w
			end = nil
			d.lock.makeUrgent(c)
		}
		held = err == nil && !c.workEnded() && d.lock.tryLock()
		over = c.workEnded()
		if held || over || err != nil {
			d.lock.removeWaiter(c, held)
			return held, over, err
		}
	}
}

// release frees the progress lock, and wakes the next driver.
func (d *driver) release() {
	if d.opts.Pairs {
		d.pipe.publishArrival()
	}
	workLeft := !d.pipe.queue.empty()
	d.lock.release(workLeft, workLeft && d.pipe.canWait())
}

// ifIdle calls f under the progress lock if that is free, and reports whether it was.
func (d *driver) ifIdle(f func()) bool {
	if !d.lock.tryLock() {
		return false
	}
	defer d.release()
	f()
	return true
}

// drain drives the group until all issued operations have ended, and returns the losses that the next calls will report. It fails if a
// dispatch still waits for its combine, which only the program can issue. uncombined counts those of package ep.
// With onlyIfQuiet it fails if any operation is in flight.
func (d *driver) drain(ctx context.Context, uncombined *atomic.Int32, onlyIfQuiet bool) ([]*RankLost, error) {
	if finish := d.beforeDrain.Load(); finish != nil {
		(*finish)(ctx)
	}
	if err := d.lock.acquire(ctx); err != nil {
		return nil, err
	}
	defer d.release()
	failed := d.comm.Failed() || d.aborted.Load() != nil || d.pipe.gaveUpAt != 0
	if uncombined.Load() > 0 && !failed {
		return nil, fmt.Errorf("%w: a dispatch of group %x is not combined", ErrOutOfStep, d.id)
	}
	for !d.pipe.queue.empty() {
		last := d.pipe.queue.tail()
		if onlyIfQuiet {
			return nil, fmt.Errorf("%w: operation %d of group %x is in flight", ErrOutOfStep, last.op.Seq, d.id)
		}
		if last.exchange != nil {
			return nil, fmt.Errorf("%w: dispatch %d of group %x is not combined", ErrOutOfStep, last.op.Seq, d.id)
		}
		if err := d.drive(ctx, last); err != nil && !last.done.Load() {
			return nil, err
		}
	}
	return d.pipe.unreportedLosses(), nil
}

// abandon fails all operations in this process only, and reports whether any were in flight.
func (d *driver) abandon(ctx context.Context) (inFlight bool, err error) {
	if err := d.lock.acquire(ctx); err != nil {
		return false, err
	}
	defer d.release()
	inFlight = !d.pipe.queue.empty() || d.pipe.gaveUpAt != 0
	d.pipe.shutDown(fmt.Errorf("%w: group %x", ErrClosed, d.id))
	return inFlight, nil
}

// stop ends the progress goroutine of a closed group, and wakes a sleeping driver.
func (d *driver) stop() {
	d.lock.worker.stop()
	d.comm.Wake()
	d.ifIdle(d.ctxWaker.stop)
}

// issued returns the sequence number of the last operation issued. Any goroutine may call it.
func (d *driver) issued() uint64 { return d.pipe.queue.issued() }
