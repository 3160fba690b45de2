package master

import (
	"context"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/protocol"
)

// task is a query of many steps, which may outlast the request that began it. It ends with its connection at the latest.
type task struct {
	cancel   context.CancelFunc
	advanced chan struct{} // has a value after progress
	done     chan struct{}
	answer   protocol.Answer
	err      error
}

func (l *leader) startTask(tenant string, method protocol.Method, q *protocol.Query) *task {
	ctx, cancel := context.WithCancel(l.ctx)
	t := &task{cancel: cancel, advanced: make(chan struct{}, 1), done: make(chan struct{})}
	go func() {
		defer bug.Caught()
		defer close(t.done)
		defer cancel()
		t.answer, t.err = l.query(ctx, tenant, method, q, func() {
			select {
			case t.advanced <- struct{}{}:
			default:
			}
		})
	}()
	return t
}

// await returns the task's outcome, and ends the task at the deadline. If it advances and half of the time has passed, await leaves it
// running and says so.
func (t *task) await(deadline time.Time) (protocol.Answer, error) {
	half, end := time.After(time.Until(deadline)/2), time.After(time.Until(deadline))
	var advanced chan struct{}
	for {
		select {
		case <-half:
			advanced = t.advanced
		case <-advanced:
			return protocol.Answer{Running: true}, nil
		case <-end:
			select {
			case <-t.advanced: // this process was held up
				return protocol.Answer{Running: true}, nil
			default:
				advanced = nil
				t.cancel()
			}
		case <-t.done:
			return t.answer, t.err
		}
	}
}
