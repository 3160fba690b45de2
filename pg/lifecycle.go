package pg

import (
	"context"
	"sync/atomic"
)

// lifecycle records the end of this process's membership. It ends once, by Close, Abort, Leave, an eviction or the loss of the quorum,
// and the first error stays. The error is set before ended is closed, so a goroutine that wakes from that channel finds it.
//
// Leave adds two states before the end: leaving, once it has asked for a view without this process, and left, once that is agreed.
//
// Only the event loop calls markLeft. Any goroutine may call the other methods.
type lifecycle struct {
	cause   atomic.Pointer[error]
	endedCh chan struct{}
	ctx     context.Context // cancelled at the end
	cancel  context.CancelFunc

	leaving atomic.Bool
	leftCh  chan struct{}
	wasLast atomic.Bool
}

func (l *lifecycle) init() {
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.endedCh, l.leftCh = make(chan struct{}), make(chan struct{})
}

// err returns why the membership has ended, or nil.
func (l *lifecycle) err() error {
	if p := l.cause.Load(); p != nil {
		return *p
	}
	return nil
}

// setErr ends the membership, unless it has ended already. If it returns true, the caller must call announceEnd.
func (l *lifecycle) setErr(err error) bool { return l.cause.CompareAndSwap(nil, &err) }

// announceEnd closes ended, and cancels context.
func (l *lifecycle) announceEnd() {
	close(l.endedCh)
	l.cancel()
}

func (l *lifecycle) ended() <-chan struct{}   { return l.endedCh }
func (l *lifecycle) context() context.Context { return l.ctx }
func (l *lifecycle) markLeaving()             { l.leaving.Store(true) }
func (l *lifecycle) isLeaving() bool          { return l.leaving.Load() }
func (l *lifecycle) left() <-chan struct{}    { return l.leftCh }
func (l *lifecycle) hasLeft() bool            { return isClosed(l.leftCh) }

// leftLast reports whether this process has left as the last member.
func (l *lifecycle) leftLast() bool { return l.wasLast.Load() }

// markLeft records that the members have agreed on a view without this process, and closes left.
func (l *lifecycle) markLeft(last bool) {
	l.wasLast.Store(last)
	if !l.hasLeft() {
		close(l.leftCh)
	}
}
