package pg

import (
	"context"

	"github.com/serry-project/serry/collectives"
)

// contextWaker wakes a driver that sleeps on a futex when its context ends. The registration outlasts the call, because most calls
// have the same context as the one before, and registering allocates. It belongs to the holder of the progress lock.
type contextWaker struct {
	done       <-chan struct{} // of the watched context
	unregister func() bool
}

// watch replaces the watched context with ctx.
func (c *contextWaker) watch(ctx context.Context, lock *progressLock, comm *collectives.Comm) {
	done := ctx.Done()
	if done == c.done {
		return
	}
	c.stop()
	if done != nil {
		c.done, c.unregister = done, context.AfterFunc(ctx, func() {
			if lock.inUse() {
				comm.Wake()
			}
		})
	}
}

func (c *contextWaker) stop() {
	if c.unregister != nil {
		c.unregister()
	}
	c.done, c.unregister = nil, nil
}
