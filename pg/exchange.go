package pg

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives"
)

// Exchange describes one half of a Pair: what this rank sends to each member, and how it reads what they send. Every active member must
// run it, even with nothing to send. A rank sends at most Options.SlotBytes in each half, and memory is committed only for what it
// sends.
type Exchange struct {
	// Version is the group's epoch for which Sizes were computed, or 0 for any. If the epoch has changed, and no loss must be reported
	// first, StartPair sends nothing and returns ErrMoved. StartCombine ignores it.
	Version uint64
	// Sizes[r] is the number of bytes for rank r, and is ignored if that rank is not active. Its length is the group's Size. The parts
	// lie back to back, so multiples of 16 keep them aligned.
	Sizes []int
	// Fill writes the part for rank r into dst, straight into shared memory. It is called once for each active rank, in
	// rank order, before Start returns.
	Fill func(r int, dst []byte)
	// Take reads the received parts in place: parts[r] is from rank r, or nil if that rank is not active. It runs on the waiting
	// goroutine once all parts have arrived, and they are valid only during the call. If they change meanwhile, Take is called again,
	// and only the last call counts. An error means that the data is invalid, and fails the group on all members.
	Take func(parts [][]byte) error
	// Digest must be equal on all ranks, else the group fails with ErrMismatch.
	Digest uint64
}

// exchange is the state of a Work whose parts are written and read by callbacks. It has one phase, which is the
// Work's operation. A Pair puts a provisional phase before that. Exchanges are reused, so that a step allocates
// nothing.
type exchange struct {
	w        *Work
	name     string          // of the current phase, for errors
	current  *collectives.Op // the phase in progress
	sent     bool            // its data has left
	attended bool            // its callbacks need the lock of package ep (serve.go)
	servedAt time.Duration   // when epPort.Serve first found it served

	provisional *collectives.Op // or nil
	taken       bool            // that phase is complete

	callbacks Exchange // the caller's; the operation gets the two wrappers below
	fill      func(r int, dst []byte)
	take      func(parts [][]byte) error
	recycle   func() // keeps it for reuse
}

func (e *exchange) init(d *driver, recycle func()) {
	e.w, e.recycle = &Work{d: d}, recycle
	e.fill = func(r int, dst []byte) { e.callbacks.Fill(r, dst) }
	e.take = func(parts [][]byte) error {
		d.pauseReceiving()
		return e.callbacks.Take(parts)
	}
}

// Start publishes an exchange, and Wait completes it. With serving set, Start does not count as a call of the
// program, which may be in another one.
func (p epPort) Start(ctx context.Context, x *Exchange, serving bool) (*Work, error) {
	d := &p.g.driver
	if !serving {
		if err := p.g.w.beginCall(ctx); err != nil {
			return nil, err
		}
	}
	if err := d.enterExchange(ctx, x.Version); err != nil {
		return nil, err
	}
	defer d.release()
	e := d.pipe.queue.freeExchanges.take()
	if e == nil {
		made := &exchange{name: "exchange", attended: true}
		made.init(d, func() { d.pipe.queue.freeExchanges.put(made) })
		e = made
	}
	return e.w, e.start(ctx, &e.w.op, x)
}

// Wait waits until an exchange is decided, and calls its Take. After it has succeeded, w must not be used again.
func (p epPort) Wait(ctx context.Context, w *Work) (Result, error) { return w.exchange.wait(ctx) }

// enterExchange takes the progress lock, unless no exchange for this version can start.
func (d *driver) enterExchange(ctx context.Context, version uint64) error {
	if !d.opts.Pairs || d.opts.Mode != Raise {
		return fmt.Errorf("%w: dispatch needs a group with Options{Pairs: true, Mode: Raise}", ErrOutOfStep)
	}
	if err := d.enter(ctx); err != nil {
		return err
	}
	err := d.pipe.checkIssue()
	if err == nil && version != 0 && version != d.pipe.losses.epoch() {
		err = ErrMoved
	}
	if err != nil {
		d.release()
	}
	return err
}

// start issues the exchange with its first phase o, and waits until that is published.
func (e *exchange) start(ctx context.Context, o *collectives.Op, x *Exchange) error {
	w, d := e.w, e.w.d
	w.recycle()
	e.current, e.sent, e.taken, e.servedAt = o, false, false, 0
	o.Call, o.Phase, o.Provisional = e.call(0, x), 0, !e.final()
	if err := d.comm.Start(o, d.pipe.queue.lastSeq()+1, d.pipe.losses.newest()); err != nil {
		return err
	}
	d.pipe.queue.setSeq(d.pipe.queue.lastSeq() + 1)
	d.reports.collectiveIssued()
	w.exchange, w.trace = e, d.track.Issue()
	w.op.Ver, w.op.Seq, w.op.Deadline = o.Ver, o.Seq, o.Deadline
	d.pipe.queue.push(w)
	d.pipe.publishArrival()
	err := e.awaitPublished(ctx)
	if !w.done.Load() {
		d.trackIssue(w)
	}
	if e.final() && err == nil && !d.pipe.queue.empty() {
		d.comm.StartPulls(&d.pipe.queue.head().op)
	}
	d.handToWorker()
	return e.end(ctx, err)
}

// final reports whether the current phase is the one that is decided.
func (e *exchange) final() bool { return e.current == &e.w.op }

// call returns the call for one phase, with Sizes padded to the group's capacity.
func (e *exchange) call(phase int, x *Exchange) collectives.Call {
	w := e.w
	sizes, n := x.Sizes, len(w.d.worldRanks)
	if len(sizes) < n {
		if w.parts[phase] == nil {
			w.parts[phase] = make([]int, n)
		}
		sizes = w.parts[phase]
		clear(sizes[copy(sizes, x.Sizes):])
	}
	c := collectives.Call{Kind: collectives.Exchange, InParts: sizes, Digest: x.Digest, Deadline: w.d.exchangeTimeout()}
	if x.Fill != nil && x.Take != nil { // otherwise the call is refused
		e.callbacks, c.Fill, c.Take = Exchange{Fill: x.Fill, Take: x.Take}, e.fill, e.take
	}
	return c
}

func (e *exchange) awaitPublished(ctx context.Context) error {
	w, d := e.w, e.w.d
	published := func() bool { return e.current.Published() || w.done.Load() }
	return d.stepAndRelock(ctx, func() bool { return d.pipe.advance() }, published, w)
}

// publish steps the current phase until its data is sent, and reports whether it moved. Any driver may do that, but
// only the exchange's own caller takes the received parts.
func (e *exchange) publish() bool {
	if e.sent {
		return false
	}
	if e.w.d.comm.Step(e.current, false) == collectives.Progress {
		return true
	}
	e.sent = e.current.Sent()
	return e.sent
}

// wait completes the final phase.
func (e *exchange) wait(ctx context.Context) (Result, error) {
	w, d := e.w, e.w.d
	if err := d.lock.acquire(ctx); err != nil {
		return Result{}, err
	}
	defer d.release()
	if d.pipe.applyEpochs() == nil && !w.done.Load() {
		if first := d.pipe.queue.firstExchange(); first != nil && first != w {
			return Result{}, fmt.Errorf("%w: operation %d must be combined before operation %d", ErrOutOfStep, first.op.Seq, w.op.Seq)
		}
	}
	err := e.end(ctx, e.await(ctx, w.done.Load))
	if err == nil {
		e.recycle()
	}
	return w.res, err
}

// await steps the current phase until done returns true, and serves the other exchanges meanwhile.
func (e *exchange) await(ctx context.Context, done func() bool) error {
	d := e.w.d
	d.pipe.attend(1)
	defer d.pipe.attend(-1)
	return d.stepAndRelock(ctx, func() bool {
		if !e.final() {
			return e.step(true) || d.pipe.serveExchanges(true)
		}
		moved := e.step(d.pipe.queue.isHead(e.w)) // operations that were issued before it complete first
		return done() || d.sibling.step() || moved
	}, done, e.w)
}

// step advances the queue, and the phase for which the caller is waiting.
func (e *exchange) step(head bool) bool {
	d := e.w.d
	moved := d.pipe.advance()
	if e.w.done.Load() || !e.final() && e.taken { // it may have ended already, in the last check before the driver slept
		return true
	}
	return e.onStatus(d.comm.Step(e.current, head)) || moved
}

// onStatus handles the result of a step of the current phase, and reports whether anything has changed.
func (e *exchange) onStatus(status collectives.Status) bool {
	w, d := e.w, e.w.d
	switch status {
	case collectives.Progress:
		return true
	case collectives.Done:
		if !e.final() {
			e.taken = true // its memory is released only with the whole exchange, since other hosts may still read it
			return true
		}
		d.pipe.finish(w, nil)
		if d.pipe.queue.isHead(w) {
			d.pipe.pop()
		}
		return true
	case collectives.Moved:
		_ = d.pipe.applyEpochs()
		return true
	case collectives.Broken:
		d.pipe.failOnGPUError(e.current.Err)
		return true
	case collectives.Mismatch:
		if d.pipe.losses.failure() != nil {
			d.pipe.finish(w, d.pipe.losses.failure())
			d.pipe.queue.removeIf(func(other *Work) bool { return other == w })
			return true
		}
		d.pipe.reportMismatch(e.current)
	}
	return false
}

// finish drops the references of an exchange that has ended.
func (e *exchange) finish() {
	e.callbacks = Exchange{}
	if o := e.provisional; o != nil {
		o.End()
		o.Ver = nil
	}
}

// end returns the caller's error after a wait that ended with err. If ctx ended the wait, it gives the group up.
func (e *exchange) end(ctx context.Context, err error) error {
	w := e.w
	if w.done.Load() {
		return w.d.pipe.report(w)
	}
	if err != nil && ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return w.d.pipe.giveUp(fmt.Sprintf("%s %d", e.name, w.op.Seq), err)
	}
	return err
}
