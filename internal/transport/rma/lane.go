package rma

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/bug"
)

// lane is the initiator's end of one connection. One goroutine sends its slices and another reads the replies. The caller of Post
// and Poll takes their place for a small slice.
type lane struct {
	carrier   carrier
	remote    *Remote
	path      *path
	id        uint64 // by which the target fences it
	transport string
	permit    *cma.Permit // lets the target read this process; nil without single-copy access
	longPulls bool        // the target accepts pulls of up to maxLongPullBytes

	requests, replies chan struct{} // wake the two goroutines
	ended             chan struct{} // closed by Remote.kill
	steps             atomic.Uint64 // counts progress

	// Guarded by Remote.mu:
	unsent, sent sliceList
	held         int // the cost of its slices
	pacer        pacer
	opened       uint64 // pool.opened when it was
	optional     bool   // it is on a rail, and was not rails.Essential
	surplus      bool   // its path has more lanes than it needs, so it gets no more work
	dead         bool
	fenced       bool // it is or was in Remote.fences
	lastSteps    uint64
	lastProgress time.Duration

	sending, receiving sync.Mutex // held for the carrier's send and receive; taken before a queue's guard
}

// carrier is the transport of a lane.
type carrier interface {
	// send starts the lane's unsent slices until none is left. Without wait it does not block, and stops after one.
	send(wait bool) (done bool, err error)
	// receive finishes the lane's sent slices, in order, until none is left. Without wait it does not block.
	receive(wait bool) (done bool, err error)
	// close ends all waits. When it returns, memory is touched only by send and receive. It is called once, under Remote.mu.
	close()
	// free releases the rest, after close and the last other call.
	free()
}

var errDrained = errors.New("a request on it was cancelled")

func newLane(r *Remote, p *path, id uint64, transport string) *lane {
	return &lane{
		remote: r, path: p, id: id, transport: transport,
		requests: make(chan struct{}, 1), replies: make(chan struct{}, 1), ended: make(chan struct{}),
	}
}

// run serves the lane until it is killed, and then returns its slices.
func (l *lane) run() {
	defer bug.Caught()
	var replies sync.WaitGroup
	replies.Go(func() {
		defer bug.Caught()
		l.loop(l.replies, &l.receiving, l.carrier.receive)
	})
	l.loop(l.requests, &l.sending, l.carrier.send)
	replies.Wait()
	// An inline caller may still be at work. Later ones find the lane dead.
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

// sendInline sends what the lane holds without waiting, and leaves the rest to its goroutine.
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
