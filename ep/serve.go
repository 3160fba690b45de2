package ep

import (
	"context"
	"slices"
)

// To serve an exchange is to do what the peers need from this rank, without waiting: send and receive its rows,
// relay, add host sums, join the completion hop, and repeat all of that after a loss. A dispatch is also
// completed, because its rows belong to the handle. A combine normally is not, so that Result sums straight into
// its Output.
//
// The progress goroutine serves both queues of a Buffer. A caller that waits in one queue serves the other.
// Neither reports an error other than a loss. It stays with its exchange, so that all ranks get it from the
// same call.

// startServing connects a Buffer from New to its groups.
func (b *Buffer) startServing() {
	p := b.private
	b.progress = &progress{core: b.bufferCore, wakeup: make(chan struct{}, 1)}
	p.dispatch.takesEarly = true
	p.dispatch.serveFor(&p.combine)
	p.combine.serveFor(&p.dispatch)
	p.dispatch.port.BeforeAdmission(b.finishAbandoned)
	p.combine.port.BeforeAdmission(b.finishAbandoned)
}

// inBackground reports whether the progress goroutine may serve the steps in flight. A step on a GPU uses the
// program's stream and allocator, so it advances only within the program's calls, until it is released.
func (c *bufferCore) inBackground() bool {
	onGPU := func(s *stepState) bool { return s.b.cfg.GPU && s.undecided() && !s.abandoned }
	return !c.closed && c.private.err == nil && !slices.ContainsFunc(c.live, onGPU)
}

// handOver returns what the progress goroutine must do after a call. If it can do nothing, the groups report
// that this rank has not arrived.
func (c *bufferCore) handOver() activity {
	p, background := c.private, c.inBackground()
	p.attend(background)
	switch {
	case !background || !p.dispatch.inFlight() && !p.combine.inFlight():
		return idle
	case p.dispatch.port.Remote():
		return waiting
	}
	return watching
}

// attend tells both groups whether their exchanges are served without a further call from the program.
func (p *privateGroup) attend(on bool) {
	if on != p.attended {
		p.attended = on
		p.dispatch.port.Attend(on)
		p.combine.port.Attend(on)
	}
}

// serve is one step of the progress goroutine. It also returns the queue that has the more urgent need.
func (c *bufferCore) serve() (activity, *exchangeQueue) {
	if !c.inBackground() {
		return idle, nil
	}
	p := c.private
	dispatch := p.dispatch.serve()
	combine := p.combine.serve()
	if combine > dispatch {
		return combine, &p.combine
	}
	return dispatch, &p.dispatch
}

// combineIfFailed queues the poisoned combine of a step whose dispatch is complete, if the program can have no
// results for it. The peers may be waiting for that combine already, in Recv.
func (s *stepState) combineIfFailed() {
	q, private := s.pair.(*privatePair)
	failed := s.agreedErr != nil || s.abandoned && !s.held
	if private && failed && q.dispatch.done {
		s.beginCombine()
		q.combine.setExchange(&s.comb.Exchange)
	}
}

// inFlight reports whether the queue has an exchange that is published, or ready to be.
func (l *exchangeQueue) inFlight() bool { return len(l.pending) > 0 && l.pending[0].x != nil }

// serve advances the queue by one step.
func (l *exchangeQueue) serve() activity {
	if !l.inFlight() {
		return idle
	}
	l.serving, l.delayed = true, false
	defer func() { l.serving = false }()
	ctx := context.Background()
	_ = l.publish(ctx) // the program's call gets the same error
	moved, more := l.port.Serve(l.takesEarly)
	if op := l.pending[0].op; op == nil && !l.delayed {
		return idle
	} else if op != nil {
		ended, err := l.port.Outcome(op)
		if err != nil && asLoss(err) == nil {
			return idle
		}
		if ended {
			moved = l.finishOldest(ctx) == nil
		}
	}
	switch {
	case moved:
		return moving
	case more || l.delayed:
		return waiting
	}
	return watching
}

// serveFor serves the queue for a caller that waits in the other one.
func (l *exchangeQueue) serveFor(other *exchangeQueue) {
	other.port.WhileWaiting(func() (moved, more bool) {
		if other.serving { // the wait is itself a part of serving
			return false, false
		}
		next := l.serve()
		return next == moving, next >= waiting
	})
}

// mayPublish reports whether the next exchange may start. While the queue is being served, it may only if that
// needs no wait.
func (l *exchangeQueue) mayPublish() bool {
	if !l.serving {
		return true
	}
	now, later := l.port.CanStart()
	l.delayed = !now && later
	return now
}
