package peernet

import (
	"context"
	"net"
	"sync"

	"github.com/serry-project/serry/internal/base/bug"
)

// tasks is a set of goroutines that end together.
type tasks struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
	mu     sync.Mutex // orders start and stop
	wg     sync.WaitGroup
}

func newTasks() *tasks {
	t := &tasks{}
	t.ctx, t.cancel = context.WithCancelCause(context.Background())
	return t
}

// start runs fn on a goroutine, unless the set has been stopped.
func (t *tasks) start(fn func()) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ctx.Err() != nil {
		return false
	}
	t.wg.Go(func() {
		defer bug.Caught()
		fn()
	})
	return true
}

// serve is like start for a function that owns a connection. The connection is closed if the set stops before fn returns.
func (t *tasks) serve(c net.Conn, fn func()) {
	if !t.start(func() {
		defer context.AfterFunc(t.ctx, func() { abort(c) })()
		fn()
	}) {
		abort(c)
	}
}

// stop cancels ctx and waits for the goroutines.
func (t *tasks) stop(cause error) {
	t.mu.Lock()
	t.cancel(cause)
	t.mu.Unlock()
	t.wg.Wait()
}
