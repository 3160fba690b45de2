package mover

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/engineport"
	"github.com/serry-project/serry/transfer"
)

// askEvery is how often a slow call to an owner looks for a sign of life.
const askEvery = 500 * time.Millisecond

var errNoAnswer = fmt.Errorf("%w: the owner or its disk does not answer", transfer.ErrTimeout)

// whileAlive returns a context for calls to an owner. It ends when alive has not returned true for
// patience. alive is first called after askEvery, so a quick call costs only two timers.
func whileAlive(
	parent context.Context, patience time.Duration, alive func(context.Context) bool,
) (context.Context, context.CancelFunc) {
	limited, release := context.WithTimeout(parent, engineport.MaxTransfer)
	ctx, cancel := context.WithCancelCause(limited)
	expiry := time.AfterFunc(patience, func() { cancel(errNoAnswer) })
	asking := time.AfterFunc(askEvery, func() {
		defer bug.Caught()
		defer expiry.Stop()
		for ctx.Err() == nil {
			if alive(ctx) {
				expiry.Reset(patience)
			}
			select {
			case <-time.After(askEvery):
			case <-ctx.Done():
			}
		}
	})
	return ctx, func() {
		asking.Stop()
		expiry.Stop()
		cancel(nil)
		release()
	}
}

// explain replaces the error of a call whose context from whileAlive has run out of patience.
func explain(ctx context.Context, err error) error {
	if err != nil && context.Cause(ctx) == errNoAnswer {
		return errNoAnswer
	}
	return err
}

// delivers reports whether the segment's owner has sent data within the last askEvery.
func (t *Target) delivers() bool {
	peer := t.peer.Load()
	if peer == nil {
		return false
	}
	silence, _ := engineport.Silence(peer, transfer.Write) // a read within the host is no sign of life
	return silence < askEvery
}

// maxCongestion is the longest silence that an overloaded path explains.
const maxCongestion = 5 * time.Second

// congestion tells an owner behind an overloaded path from one that has failed, by asking the
// master. Giving up would add to the load: a read is repeated, and a write is fenced, which fails
// the other writes to that segment too.
type congestion struct {
	segment    uint32
	responsive func(context.Context, uint32) bool

	mu     sync.Mutex // held while the master is asked, so that all chunks share one answer
	asked  time.Time
	answer bool
}

// extend implements engineport.Patience.Extend.
func (c *congestion) extend(ctx context.Context, silence time.Duration) time.Duration {
	if silence >= maxCongestion {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.asked) > askEvery/2 {
		ctx, cancel := context.WithTimeout(ctx, askEvery)
		defer cancel()
		c.answer = c.responsive(ctx, c.segment)
		c.asked = time.Now()
	}
	if !c.answer {
		return 0
	}
	return askEvery
}
