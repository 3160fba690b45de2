package pg

import (
	"sync"
	"sync/atomic"
	"time"
)

// dozeFor is how long an operation that can wait may go without a step. Waking a thread takes longer than a small operation, and a
// caller that starts many in a row usually waits for each of them itself.
const dozeFor = time.Millisecond

// progressWorker parks and wakes a group's progress goroutine, which drives the operations that no caller waits for. That goroutine
// is never a waiter of the progressLock, so callers always go first.
//
// Only the progress goroutine calls park and setAwaitingLock. Any goroutine may call the other methods.
type progressWorker struct {
	awaitingLock atomic.Bool // the goroutine has work, but the lock is taken
	dozing       atomic.Bool // it is parked, and wakes by itself within dozeFor
	sawStart     atomic.Bool // Group.Start was called since it last parked
	wakeup       chan struct{}
	stopped      chan struct{}
	once         sync.Once
}

func (p *progressWorker) init() { p.wakeup, p.stopped = make(chan struct{}, 1), make(chan struct{}) }

// startOnce calls start the first time. A group whose callers always wait has no progress goroutine.
func (p *progressWorker) startOnce(start func()) { p.once.Do(start) }

// stop makes park return false. It may be called only once.
func (p *progressWorker) stop() { close(p.stopped) }

// noteStart records a call of Group.Start, so that the next park is a doze.
func (p *progressWorker) noteStart() { p.sawStart.Store(true) }

func (p *progressWorker) wake()                   { poke(p.wakeup) }
func (p *progressWorker) isDozing() bool          { return p.dozing.Load() }
func (p *progressWorker) setAwaitingLock(on bool) { p.awaitingLock.Store(on) }

func (p *progressWorker) wakeIfAwaitingLock() {
	if p.awaitingLock.Load() {
		p.wake()
	}
}

// park waits for a wake-up, and for at most dozeFor while operations are being started. It returns false after stop.
func (p *progressWorker) park(alarm *time.Timer) bool {
	var rings <-chan time.Time
	if p.sawStart.Swap(false) {
		alarm.Reset(dozeFor)
		rings = alarm.C
		p.dozing.Store(true)
		defer p.dozing.Store(false)
	}
	select {
	case <-p.wakeup:
	case <-rings:
	case <-p.stopped:
		return false
	}
	return true
}

func (d *driver) startWorker() {
	d.lock.worker.startOnce(func() { d.proc.ground.Go(d.progressLoop) })
}

// handToWorker makes sure that the progress goroutine drives what the caller leaves in the queue.
func (d *driver) handToWorker() {
	if !d.pipe.needsWorker() {
		return
	}
	d.startWorker()
	worker := &d.lock.worker
	worker.noteStart()
	if !worker.isDozing() || !d.pipe.canWait() {
		worker.wake()
	}
}

// progressLoop is the progress goroutine. It drives the operations that no caller waits for until the group is closed, and then fails
// those that are left.
func (d *driver) progressLoop() {
	defer d.proc.guard()
	d.runWorker()
	d.lock.reacquire()
	_ = d.pipe.applyEpochs()
	d.release()
}

// runWorker steps the queue whenever it has operations and no caller wants the progress lock. It returns when the group is closed.
func (d *driver) runWorker() {
	alarm := time.NewTimer(dozeFor)
	defer alarm.Stop()
	for idle := true; ; {
		if idle && !d.lock.worker.park(alarm) {
			return
		}
		if d.lock.hasWaiters() || !d.lock.tryLock() {
			d.lock.worker.setAwaitingLock(true)
			// From here on, a driver that releases the lock wakes this goroutine. Try again, in case one has just done so.
			if d.lock.hasWaiters() || !d.lock.tryLock() {
				ok := d.lock.worker.park(alarm)
				d.lock.worker.setAwaitingLock(false)
				if !ok {
					return
				}
				idle = false
				continue
			}
			d.lock.worker.setAwaitingLock(false)
		}
		moved := d.backgroundStep()
		idle = !d.pipe.needsWorker()
		d.release()
		if !moved && !idle {
			d.comm.Sleep(servePoll, d.shouldStayAwake)
		}
	}
}

// shouldStayAwake is the progress goroutine's last check before it sleeps. A peer that moved before the sleep was announced does not
// wake it.
func (d *driver) shouldStayAwake() bool {
	if d.lock.hasWaiters() || !d.lock.tryLockFair() {
		return true
	}
	defer d.release()
	return d.backgroundStep() || !d.pipe.needsWorker()
}

// backgroundStep advances the queue by one step while no caller waits.
func (d *driver) backgroundStep() (moved bool) {
	moved = d.pipe.advance()
	d.waiting.meterBackground(moved)
	switch {
	case d.pipe.queue.empty():
	case d.pipe.queue.tail().exchange != nil && d.pipe.queue.head().exchange != nil:
		d.watchUnserved()
	default:
		d.waiting.reportOverdue(d.proc.ground.Now(), d.pipe.queue.head())
	}
	return moved
}
