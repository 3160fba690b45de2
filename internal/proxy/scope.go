package proxy

import "context"

// scope is an attempt's context, and what must be undone when the attempt ends.
type scope struct {
	parent  context.Context // the call's context
	ctx     context.Context
	cancel  context.CancelCauseFunc
	cleanup []func()

	outlivesClient bool // ctx is not cancelled with parent, but has its deadline
}

func newScope(parent context.Context, outlivesClient bool) scope {
	s, ctx := scope{parent: parent, outlivesClient: outlivesClient}, parent
	if outlivesClient {
		deadline, _ := parent.Deadline()
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(context.WithoutCancel(parent), deadline)
		s.atEnd(cancel)
	}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	return s
}

func (s *scope) atEnd(undo func()) { s.cleanup = append(s.cleanup, undo) }

// after calls f if ctx ends before the scope is closed.
func (s *scope) after(ctx context.Context, f func()) {
	stop := context.AfterFunc(ctx, f)
	s.atEnd(func() { stop() })
}

func (s *scope) close() {
	for _, undo := range s.cleanup {
		undo()
	}
}
