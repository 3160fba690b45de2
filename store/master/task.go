package master

import (
	"context"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/protocol"
)

// task is a long query that runs in the background, and may outlast the request that began it. It is cancelled when its connection ends.
type task struct {
	cancel   context.CancelFunc
	advanced chan struct{} // receives a value whenever the query makes progress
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

// await returns the task's result, and cancels the task at the deadline. If the task is making progress when half of the time has passed,
// await leaves it running and returns an Answer with Running set.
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
			case <-t.advanced: // there was progress, but this process was delayed past the deadline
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
