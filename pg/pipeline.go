package pg

import "github.com/serry-project/serry/collectives"

// pipeline takes a group's operations from their issue to their end. It numbers them, steps them, and fails those that a view change
// has cut off. It never waits; the driver does that between its steps.
//
// These invariants make survivors agree:
//
//   - Operations succeed in the order of their numbers.
//   - An operation starts in the newest version, and only while no loss is pending.
//   - An epoch affects only the operations after its cut, and the cut is the same on all members.
//
// The pipeline belongs to the holder of the progress lock.
type pipeline struct {
	*groupCore
	lock     *progressLock // to wake the waiters of an operation that has ended
	gate     *admissionGate
	acks     *ackTimer
	messages *messenger

	queue      opQueue
	losses     lossLog
	fatal      error          // once set, no operation completes any more
	gaveUpAt   uint64         // after giveUp, the first operation that this rank has not completed; else 0
	mismatch   mismatchReport // see reportMismatch
	attendants int            // see serve.go
	arrival    arrival        // as last published
}

// init starts the pipeline in a version. Its first operation has the sequence number done+1.
func (p *pipeline) init(first *collectives.Version, done uint64) {
	p.losses.init(first)
	p.queue.setSeq(done)
}

// begin starts w as the next operation in the newest version, and queues it.
func (p *pipeline) begin(w *Work) error {
	if w.op.Deadline <= 0 {
		w.op.Deadline = p.opts.Timeout
	}
	w.op.Keep = p.opts.Mode == Continue || p.gate.isHolding() // an admission repeats what follows a cancelled Boundary
	if err := p.comm.Start(&w.op, p.queue.lastSeq()+1, p.losses.newest()); err != nil {
		return p.leaveIfSticky(err)
	}
	p.queue.setSeq(p.queue.lastSeq() + 1)
	p.markUsed()
	p.reports.collectiveIssued()
	w.started = 0
	w.trace = p.track.Issue()
	p.queue.push(w)
	return nil
}

// advance gives one step to each of the first Options.Depth operations, and reports whether anything changed.
func (p *pipeline) advance() (moved bool) {
	if p.applyEpochs() != nil {
		return true
	}
	for i := 0; i < min(p.queue.len(), p.opts.Depth); i++ {
		w := p.queue.at(i)
		if w.exchange != nil {
			if w.exchange.publish() {
				moved = true
			}
			continue
		}
		switch p.comm.Step(&w.op, i == 0) {
		case collectives.Progress:
			moved = true
		case collectives.Done:
			p.finish(w, nil)
			p.pop()
			return true
		case collectives.Failed:
			p.finish(w, w.op.Err)
			p.pop()
			return true
		case collectives.Moved:
			if p.applyEpochs() == nil && i < p.queue.len() && p.queue.at(i) == w {
				p.comm.Restart(&w.op)
			}
			return true
		case collectives.Broken:
			p.failOnGPUError(w.op.Err)
			return true
		case collectives.Mismatch:
			if p.losses.failure() != nil { // the group has failed already, and the operation was decided with other ranks' calls
				p.finish(w, p.losses.failure())
				p.pop()
				return true
			}
			p.reportMismatch(&w.op)
		}
	}
	return p.opts.Pairs && p.serveExchanges(false) || moved
}

// finish ends an operation, and wakes its waiters. It does not take w out of the queue.
func (p *pipeline) finish(w *Work, err error) {
	if w.done.Load() {
		return
	}
	w.err = err
	p.reports.collectiveFailed(err)
	if v := w.op.Ver; v != nil {
		p.reports.world.seen.raise(v.Epoch)
		if err == nil {
			w.res = Result{Seq: w.op.Seq, Epoch: v.Epoch, Active: v.Active}
			w.res.Plan, w.res.Reordered = w.op.Plan()
			p.proc.probation.countOperation()
		}
	}
	if p.track.On() && w.op.Ver != nil {
		p.trackEnd(w)
	}
	w.op.End()
	if w.exchange != nil {
		w.exchange.finish()
	}
	if w.async || w.exchange != nil {
		w.op.Ver = nil // a Version keeps the memory of dead members mapped
	}
	w.markDone()
	if p.lock.hasWaiters() {
		p.lock.notifyEnded(w)
	}
}

// shutDown fails all operations with err, including those that are issued later.
func (p *pipeline) shutDown(err error) {
	p.fatal = err
	p.failAll(err)
}

// failAfter fails the operations after the cut, and removes them from the queue.
func (p *pipeline) failAfter(cut uint64, err error) {
	p.failIf(func(w *Work) bool { return w.op.Seq > cut }, err)
}

// failAll fails all queued operations.
func (p *pipeline) failAll(err error) { p.failIf(func(*Work) bool { return true }, err) }

func (p *pipeline) failIf(match func(*Work) bool, err error) {
	p.queue.removeIf(func(w *Work) bool {
		if !match(w) {
			return false
		}
		p.finish(w, err)
		return true
	})
	p.publishArrival()
}

// pop removes the oldest operation, which has ended.
func (p *pipeline) pop() {
	p.requestAck()
	p.queue.pop()
}

// canWait reports whether the queue, which must not be empty, can go without a driver for a while. That is so if it holds only one
// asynchronous operation, which has no listener and of which no peer needs a step. An exchange can wait too, because its caller
// usually comes back at once.
func (p *pipeline) canWait() bool {
	w := p.queue.head()
	if w.exchange != nil {
		return true
	}
	return p.queue.len() == 1 && w.async && w.listeners.Load() == nil && p.comm.Quiet(&w.op)
}

// requestAck asks the event loop to acknowledge a completed operation, if the group has members on other hosts.
func (p *pipeline) requestAck() {
	if p.comm.Remote() && p.acks.request() {
		p.proc.ground.Post()
	}
}
