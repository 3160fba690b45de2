package rma

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// inlineBytes is the largest Post that the caller sends itself and whose reply Poll reads, which saves two thread wake-ups.
const inlineBytes = 64 << 10

// pullGrace is the minimum time that Drain waits for a same-host target to finish a pull from this process's memory.
const pullGrace = 100 * time.Millisecond

// queue implements device.Queue.
type queue struct {
	remote   *Remote
	inline   *lane         // the lane whose replies Poll reads, or nil; only the queue's caller uses this field
	gpus     []*gpu.Device // scratch space of Post
	locator  gpu.Locator
	flows    int           // see SetFlows
	deadline time.Duration // see SetExpiry; 0 for none

	// guard is read-locked while a lane accesses the requests or the local memory of this queue's work. Drain write-locks it. Lock it
	// before Remote.mu.
	guard sync.RWMutex
	epoch uint64 // counts Drains; changed under guard and Remote.mu

	// Guarded by Remote.mu:
	works []*work
	done  []device.Completion
	wake  func()
	ready atomic.Bool // done is not empty

	unfenced bool // a completion in done wraps ErrMayLand
}

// enter read-locks the guard until leave. It returns false without the lock if the work of that epoch has been drained.
func (q *queue) enter(epoch uint64) bool {
	q.guard.RLock()
	if q.epoch != epoch {
		q.guard.RUnlock()
		return false
	}
	return true
}

func (q *queue) leave() { q.guard.RUnlock() }

// SetFlows declares that each later Post is one of n equal flows that this process runs at once with different peers. The flows may not
// start together, and without this hint the first would connect on all RDMA ports.
func (q *queue) SetFlows(n int) { q.flows = n }

// SetExpiry makes the target discard what is left of the later Posts' writes after d from now, and
// also when the peer has been silent for WriteLease. That holds over TCP and TLS.
func (q *queue) SetExpiry(d time.Duration) { q.deadline = now() + min(d, maxExpiry) }

// Post implements device.Queue.
func (q *queue) Post(id uint64, requests []device.Request) {
	err := check(requests)
	q.gpus = q.gpus[:0]
	if err == nil {
		q.gpus, err = locate(&q.locator, q.gpus, requests)
	}
	q.handOver()
	if l := q.remote.post(q, id, requests, err); l != nil {
		l.sendInline()
		q.inline = l
	}
}

// handOver leaves the reply of an inline slice to the lane's own goroutine.
func (q *queue) handOver() {
	if q.inline != nil {
		signal(q.inline.replies)
		q.inline = nil
	}
}

// Poll implements device.Queue.
func (q *queue) Poll(done []device.Completion) int {
	if q.inline != nil && q.inline.receiveInline() {
		q.inline = nil
	}
	if !q.ready.Load() {
		return 0
	}
	q.remote.mu.Lock()
	defer q.remote.mu.Unlock()
	n := copy(done, q.done)
	q.done = slices.Delete(q.done, 0, n)
	q.ready.Store(len(q.done) > 0)
	q.unfenced = q.unfenced && len(q.done) > 0
	return n
}

// Arm implements device.Queue.
func (q *queue) Arm(wake func()) {
	q.handOver()
	q.remote.mu.Lock()
	defer q.remote.mu.Unlock()
	q.wake = wake
	if len(q.done) > 0 {
		q.fire()
	}
}

// fire calls and clears the wake function, if one is set. The callers of fire and complete hold Remote.mu.
func (q *queue) fire() {
	if wake := q.wake; wake != nil {
		q.wake = nil
		wake()
	}
}

func (q *queue) complete(id uint64, err error) {
	q.done = append(q.done, device.Completion{ID: id, Err: err})
	q.ready.Store(true)
	q.fire()
}

// Drain implements device.Queue.
func (q *queue) Drain(ctx context.Context) error {
	q.handOver()
	q.guard.Lock()
	lanes, pulled := q.remote.cancel(q)
	q.guard.Unlock()
	if len(lanes) == 0 {
		return nil
	}
	start := time.Now()
	if q.remote.awaitFences(ctx, lanes) {
		return nil
	}
	if pulled {
		grace, cancel := context.WithDeadline(context.WithoutCancel(ctx), start.Add(pullGrace))
		defer cancel()
		if q.remote.awaitFences(grace, lanes) {
			return nil
		}
	}
	return device.ErrMayLand
}
