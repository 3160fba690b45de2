package rma

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/sockstate"
)

// lane is the initiator's end of one connection. One goroutine sends its slices and another reads the replies. For a small slice, the
// caller of Post and Poll does both itself, which is called inline.
type lane struct {
	carrier   carrier
	remote    *Remote
	path      *path
	id        uint64 // identifies the lane at the target, for fences
	transport string
	permit    *cma.Permit // lets the target read this process; nil without single-copy access
	longPulls bool        // the target accepts pulls of up to maxLongPullBytes

	requests, replies chan struct{} // wake the two goroutines
	ended             chan struct{} // closed by Remote.kill
	steps             atomic.Uint64 // incremented on any progress, so that the pool can detect a stall

	// Guarded by Remote.mu:
	socket       *sockstate.Probe // nil unless the data goes through a network socket
	unsent, sent sliceList
	held         int // the total slice.cost of its slices
	pacer        pacer
	opened       uint64 // the value of pool.opened when the lane was opened
	optional     bool   // the lane is on a rail, and was not opened as rails.Essential
	surplus      bool   // its path has more lanes than it needs, so it gets no more work
	dead         bool
	fenced       bool // it is or was in Remote.fences
	lastSteps    uint64
	lastProgress time.Duration

	sending, receiving sync.Mutex // held for the carrier's send and receive; taken before a queue's guard
}

// carrier is the transport of a lane.
type carrier interface {
	// send sends the lane's unsent slices until none is left. If wait is false, it does not block, and stops after one slice.
	send(wait bool) (done bool, err error)
	// receive completes the lane's sent slices, in order, until none is left. If wait is false, it does not block.
	receive(wait bool) (done bool, err error)
	// close unblocks all waits. After it returns, no adapter accesses user memory, and only running calls of send and receive do. It is
	// called once, under Remote.mu.
	close()
	// free releases the remaining resources. It is called after close, once all other calls have returned.
	free()
}

var errDrained = errors.New("a request on it was cancelled")

func newLane(r *Remote, p *path, id uint64, transport string) *lane {
	return &lane{
		remote: r, path: p, id: id, transport: transport,
		requests: make(chan struct{}, 1), replies: make(chan struct{}, 1), ended: make(chan struct{}),
	}
}

// run serves the lane until it is killed, and then gives its unfinished slices back to the Remote.
func (l *lane) run() {
	defer bug.Caught()
	var replies sync.WaitGroup
	replies.Go(func() {
		defer bug.Caught()
		l.loop(l.replies, &l.receiving, l.carrier.receive)
	})
	l.loop(l.requests, &l.sending, l.carrier.send)
	replies.Wait()
	// Wait for an inline caller that is still running. Later ones find the lane dead.
	l.sending.Lock()
	l.receiving.Lock()
	l.carrier.free()
	l.remote.retire(l)
	l.receiving.Unlock()
	l.sending.Unlock()
}

func (l *lane) loop(wake <-chan struct{}, role *sync.Mutex, serve func(wait bool) (bool, error)) {
	for {
		select {
		case <-wake:
		case <-l.ended:
			return
		}
		role.Lock()
		_, err := serve(true)
		role.Unlock()
		if err != nil {
			l.remote.broken(l, err)
		}
	}
}

// sendInline sends the lane's next slice on the caller's goroutine without blocking, and leaves any remainder to the lane's goroutine.
func (l *lane) sendInline() {
	if !l.inline(&l.sending, l.carrier.send) {
		signal(l.requests)
	}
}

// receiveInline reads replies without waiting, and reports whether none is outstanding.
func (l *lane) receiveInline() bool { return l.inline(&l.receiving, l.carrier.receive) }

func (l *lane) inline(role *sync.Mutex, serve func(wait bool) (bool, error)) bool {
	if !role.TryLock() {
		return false
	}
	done, err := serve(false)
	role.Unlock()
	if err != nil {
		l.remote.broken(l, err)
	}
	return done
}
