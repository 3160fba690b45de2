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

// inBackground reports whether the progress goroutine may serve the steps in flight. A step on a GPU uses the
// program's stream and allocator, so it advances only within the program's calls, until it is released.
func (p *privateGroups) inBackground() bool {
	onGPU := func(s *stepState) bool { return s.b.cfg.GPU && s.undecided() && !s.abandoned }
	return !p.core.closed && p.err == nil && !slices.ContainsFunc(p.core.steps.live, onGPU)
}

// handOver returns what the progress goroutine must do after a call. If it can do nothing, the groups report
// that this rank has not arrived.
func (p *privateGroups) handOver() activity {
	background := p.inBackground()
	p.attend(background)
	switch {
	case !background || !p.dispatch.inFlight() && !p.combine.inFlight():
		return idle
	case p.dispatch.g.Internal(portKey).Remote():
		return waiting
	}
	return watching
}

// attend tells both groups whether their exchanges are served without a further call from the program.
func (p *privateGroups) attend(on bool) {
	if on != p.attended {
		p.attended = on
		p.dispatch.g.Internal(portKey).Attend(on)
		p.combine.g.Internal(portKey).Attend(on)
	}
}

// serve is one step of the progress goroutine. It also returns the queue that has the more urgent need.
func (p *privateGroups) serve() (activity, *exchangeQueue) {
	if !p.inBackground() {
		return idle, nil
	}
	dispatch := p.dispatch.serve()
	combine := p.combine.serve()
	if combine > dispatch {
		return combine, &p.combine
	}
	return dispatch, &p.dispatch
}

// inFlight reports whether the queue has an exchange that is published, or ready to be.
func (l *exchangeQueue) inFlight() bool { return len(l.pending) > 0 && l.pending[0].ready }

// serve advances the queue by one step.
func (l *exchangeQueue) serve() activity {
	if !l.inFlight() {
		return idle
	}
	l.serving, l.delayed = true, false
	defer func() { l.serving = false }()
	ctx := context.Background()
	_ = l.publish(ctx) // the program's call gets the same error
	moved, more := l.g.Internal(portKey).Serve(l.takesEarly)
	if op := l.pending[0].op; op == nil && !l.delayed {
		return idle
	} else if op != nil {
		ended, err := l.g.Internal(portKey).Outcome(op)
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
	other.g.Internal(portKey).WhileWaiting(func() (moved, more bool) {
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
	now, later := l.g.Internal(portKey).CanStart()
	l.delayed = !now && later
	return now
}
