package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/serry-project/serry/device"
)

// Path delays the traffic between a Remote and the owner of the regions. Network.Remote creates one. A simulation with its own clock
// provides its own implementation.
type Path interface {
	// Carry calls arrive once n bytes that are sent now have reached the owner (toOwner) or the Remote, or never if the path stays
	// cut. It does not call arrive itself.
	Carry(toOwner bool, n int, arrive func())
}

// Remote is a device.Remote on a virtual clock. It moves bytes as late as a real transport may, to expose a caller that revokes a key or
// reuses a buffer too early. The destination of a read is filled with garbage when the owner accepts the request, and the data is copied
// only when its last byte would have arrived.
type Remote struct {
	owner *Registry
	path  Path

	mu      sync.Mutex
	err     error   // once set, all requests fail with it
	pending []*post // oldest first
	free    []*post
	conn    connection
}

var _ device.Remote = (*Remote)(nil)

// NewRemote returns access to the regions of owner.
func NewRemote(owner *Registry, path Path) *Remote {
	r := &Remote{owner: owner, path: path}
	r.conn.adapter, _ = path.(Adapter)
	return r
}

// requestBytes is the size on the path of a request, or of a response without data.
const requestBytes = 32

// post is the work of one Post. It travels to the owner and back.
type post struct {
	queue       *queue // nil once the post was drained or has failed
	id          uint64
	requests    []device.Request
	sent, reads int // the bytes that it sends to the owner, and that it reads
	err         error

	connection int  // the number of the connection on which it was sent
	refused    bool // its refusal has already broken a connection

	atOwner, atRemote, atProcess func()
}

// NewQueue implements device.Remote.
func (r *Remote) NewQueue() device.Queue { return &queue{remote: r} }

// Map implements device.Remote. Simulated processes share no memory through it.
func (r *Remote) Map(context.Context, device.Key) ([]byte, func(), error) {
	return nil, nil, fmt.Errorf("sim: mapping a region: %w", errors.ErrUnsupported)
}

// Caps implements device.Remote.
func (r *Remote) Caps() device.Caps {
	return device.Caps{Name: "sim", OneSidedPut: true, OneSidedGet: true}
}

// Close implements device.Remote.
func (r *Remote) Close() error {
	r.fail(fmt.Errorf("sim: %w", device.ErrClosed))
	return nil
}

// Lose tells the Remote that the owner's process has ended: pending and later work fails with device.ErrLost.
func (r *Remote) Lose() {
	r.fail(fmt.Errorf("sim: the owner of the regions has ended: %w", device.ErrLost))
}

func (r *Remote) fail(err error) {
	r.mu.Lock()
	if r.err == nil {
		r.err = err
	}
	var wakes []func()
	for _, p := range r.pending {
		wakes = append(wakes, p.queue.complete(p.id, r.err))
		p.queue, p.requests = nil, nil
	}
	r.pending = nil
	r.mu.Unlock()
	for _, wake := range wakes {
		wake()
	}
}

// Any reports whether match is true for the local memory of some pending request. Checkers use it to find work that was not drained.
func (r *Remote) Any(match func([]byte) bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range r.pending {
		if slices.ContainsFunc(p.requests, func(q device.Request) bool { return match(q.Local) }) {
			return true
		}
	}
	return false
}

func (r *Remote) newPost() *post {
	if n := len(r.free); n > 0 {
		p := r.free[n-1]
		r.free = r.free[:n-1]
		return p
	}
	p := &post{}
	p.atOwner, p.atRemote, p.atProcess = func() { r.reachOwner(p) }, func() { r.reachRemote(p) }, func() { r.mu.Lock(); r.report(p) }
	return p
}

// serve passes the requests of a post to the owner, and stops at the first refusal. It is called for all requests when they reach the
// owner, and again for the reads, with delivered set, when the response arrives.
func (r *Remote) serve(p *post, delivered bool) {
	for i := 0; i < len(p.requests) && p.err == nil; i++ {
		if q := &p.requests[i]; q.Op == device.Read || !delivered {
			p.err = r.owner.serve(q, delivered)
		}
	}
}

func (r *Remote) reachOwner(p *post) {
	r.mu.Lock()
	if p.queue == nil {
		r.free = append(r.free, p)
		r.mu.Unlock()
		return
	}
	if r.interrupted(p) {
		r.send(p)
		return
	}
	r.serve(p, false)
	r.mu.Unlock()
	r.path.Carry(false, requestBytes+p.reads, p.atRemote)
}

func (r *Remote) reachRemote(p *post) {
	r.mu.Lock()
	if r.interrupted(p) {
		r.send(p)
		return
	}
	if p.queue != nil {
		r.serve(p, true)
	}
	switch {
	case p.queue == nil || r.conn.adapter == nil:
		r.report(p)
	case p.err != nil && !p.refused:
		r.refuse(p)
	default:
		r.mu.Unlock()
		r.conn.adapter.Report(p.atProcess)
	}
}

// report completes a post, unless it was drained or has failed. It releases the mutex.
func (r *Remote) report(p *post) {
	wake := noWake
	if p.queue != nil {
		wake = p.queue.complete(p.id, p.err)
		r.pending = slices.DeleteFunc(r.pending, func(x *post) bool { return x == p })
	}
	p.queue, p.requests = nil, nil
	r.free = append(r.free, p)
	r.mu.Unlock()
	wake()
}

// queue is a device.Queue. The mutex of its Remote guards it.
type queue struct {
	remote *Remote
	done   ring[device.Completion]
	wake   func()
}

func noWake() {}

// complete adds a completion, and returns what to call once the mutex is released.
func (q *queue) complete(id uint64, err error) (wake func()) {
	q.done.push(device.Completion{ID: id, Err: err})
	wake, q.wake = q.wake, nil
	if wake == nil {
		return noWake
	}
	return wake
}

func (q *queue) Post(id uint64, requests []device.Request) {
	r := q.remote
	r.mu.Lock()
	if r.err != nil {
		wake := q.complete(id, r.err)
		r.mu.Unlock()
		wake()
		return
	}
	p := r.newPost()
	p.queue, p.id, p.requests, p.err, p.refused = q, id, requests, nil, false
	p.sent, p.reads = requestBytes*len(requests), 0
	for _, x := range requests {
		if x.Op == device.Write {
			p.sent += len(x.Local)
		} else {
			p.reads += len(x.Local)
		}
	}
	r.pending = append(r.pending, p)
	r.send(p)
}

func (q *queue) Poll(done []device.Completion) (n int) {
	q.remote.mu.Lock()
	defer q.remote.mu.Unlock()
	for ; n < len(done) && q.done.len() > 0; n++ {
		done[n] = q.done.pop()
	}
	return n
}

func (q *queue) Arm(wake func()) {
	q.remote.mu.Lock()
	ready := q.done.len() > 0
	q.wake = wake
	if ready {
		q.wake = nil
	}
	q.remote.mu.Unlock()
	if ready {
		wake()
	}
}

// Drain cannot wait for the owner's confirmation, because the virtual clock would not advance meanwhile. It therefore returns ErrMayLand if
// any write was pending, although a drained write never lands here.
func (q *queue) Drain(context.Context) (err error) {
	r := q.remote
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pending = slices.DeleteFunc(r.pending, func(p *post) bool {
		if p.queue != q {
			return false
		}
		if slices.ContainsFunc(p.requests, func(x device.Request) bool { return x.Op == device.Write }) {
			err = device.ErrMayLand
		}
		p.queue, p.requests = nil, nil
		return true
	})
	for q.done.len() > 0 {
		q.done.pop()
	}
	return err
}
