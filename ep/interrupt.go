package ep

import (
	"context"
	"errors"

	"github.com/serry-project/serry/internal/base/bug"
)

// A rank that gives a step up after a cancellation or a panic is probably about to exit. It therefore tells the
// other ranks nothing until its program starts something new. If it exits or closes instead, they see a loss.

// cancelled reports whether ctx has been cancelled. It does not call Err first, because for a call from C
// that would run the program's interrupt callback.
func cancelled(ctx context.Context) bool {
	select {
	case <-ctx.Done():
		return errors.Is(ctx.Err(), context.Canceled)
	default:
		return false
	}
}

func (p *privateGroups) interrupt(ctx context.Context) error { return p.fail(ctx, ctx.Err()) }

// abandon keeps back the poisoned combine of a step that is released during a panic, or after its context was
// cancelled.
func (p *privateGroups) abandon(s *stepState) {
	// if the caller gave up after an argument was rejected, the other ranks get that reason
	if shape, ok := errors.AsType[*ErrShape](s.argumentErr); ok {
		s.rejectArgument(shape)
	}
	s.rejectArgument(s.argumentErr)
	s.giveUp(errReleased, ReasonReleased)
	mayHold := p.err == nil && s.state != stateCombining
	if mayHold && (cancelled(s.ctx) || bug.Panicking()) {
		s.held = true
		p.dispatch.g.Internal(portKey).OnCarryOn(p.sendHeld)
		p.combine.g.Internal(portKey).OnCarryOn(p.sendHeld)
	}
	s.combineIfFailed()
}

func (p *privateGroups) forget(*stepState) {}

// sendHeld queues the combines that abandon has kept back. The caller may hold the Buffer's lock, so it uses a
// goroutine.
func (p *privateGroups) sendHeld() {
	p.combine.g.Internal(portKey).InBackground(func() {
		p.core.progress.enter()
		defer p.core.progress.leave()
		for _, s := range p.core.steps.live {
			if s.held && s.state < stateCombining {
				s.held = false
				s.combineIfFailed()
			}
		}
	})
}

// finishAbandoned waits for the outcomes of the abandoned steps, so that they do not keep a Boundary from admitting
// a rank. The Buffer's next call reports an error.
func (p *privateGroups) finishAbandoned(ctx context.Context) {
	lock := p.core.progress
	if lock.callers.Load() > 0 { // another goroutine is in a step, which the Boundary will report
		return
	}
	lock.enter()
	defer lock.leave()
	_ = p.core.steps.driveAbandoned(ctx, true)
}
