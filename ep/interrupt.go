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

// holdIfEnding keeps back the poisoned combine of a step that is released during a panic, or after its context
// was cancelled.
func (s *stepState) holdIfEnding() {
	p := s.b.private
	if p == nil || p.err != nil || s.state == stateCombining {
		return
	}
	if cancelled(s.ctx) || bug.Panicking() {
		s.held = true
		p.dispatch.port.OnCarryOn(s.b.sendHeld)
		p.combine.port.OnCarryOn(s.b.sendHeld)
	}
}

// sendHeld undoes holdIfEnding for all steps. The caller may hold the Buffer's lock, so it uses a goroutine.
func (c *bufferCore) sendHeld() {
	c.private.combine.port.InBackground(func() {
		c.progress.enter()
		defer c.progress.leave()
		for _, s := range c.live {
			if s.held && s.state < stateCombining {
				s.held = false
				s.combineIfFailed()
			}
		}
	})
}
