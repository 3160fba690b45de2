// Package parallel runs loops of short tasks on several threads, without allocating. The caller takes tasks too and
// never waits for a helper to start, so a loop on a busy machine takes about as long as on one thread.
package parallel

import (
	"runtime"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
)

// MaxThreads is the most threads that a loop uses.
const MaxThreads = 64

// linger is how long a helper polls for the next loop before it exits.
const linger = 40 * time.Microsecond

// Job is the body of a loop.
type Job interface {
	// Do runs one task. No two running tasks have the same thread, which is below MaxThreads.
	Do(task, thread int)
}

// Team runs one loop at a time. The zero Team is ready to use and needs no closing.
type Team struct {
	job     Job
	queue   atomic.Uint64 // the number of tasks in the high half, the next task in the low half
	pending atomic.Int64  // tasks that have not finished
	helpers []*helper
}

type helper struct {
	running atomic.Bool
	main    func() // stored, because a go statement with arguments allocates
}

// Run calls job.Do for tasks 0 to n-1 on about the given number of threads, and returns when all have finished.
func (t *Team) Run(threads, n int, job Job) {
	threads = min(threads, n, MaxThreads)
	if threads <= 1 {
		for task := range n {
			job.Do(task, 0)
		}
		return
	}
	t.job = job
	t.pending.Store(int64(n))
	t.queue.Store(uint64(n) << 32)
	for len(t.helpers) < threads-1 {
		h, thread := &helper{}, len(t.helpers)+1
		h.main = func() { t.help(h, thread) }
		t.helpers = append(t.helpers, h)
	}
	for _, h := range t.helpers[:threads-1] {
		if h.running.CompareAndSwap(false, true) {
			go h.main()
		}
	}
	t.work(0)
	for spins := 0; t.pending.Load() > 0; spins++ {
		host.Spin(4)
		if spins > 1000 { // a helper lost its core in the middle of a task
			runtime.Gosched()
			host.SchedYield()
		}
	}
}

// work runs tasks until the queue is empty, and reports whether there were any.
func (t *Team) work(thread int) (worked bool) {
	for {
		q := t.queue.Load()
		if uint32(q) == uint32(q>>32) {
			return worked
		}
		if t.queue.CompareAndSwap(q, q+1) {
			t.job.Do(int(uint32(q)), thread) // the claimed task keeps Run from replacing job
			t.pending.Add(-1)
			worked = true
		}
	}
}

func (t *Team) help(h *helper, thread int) {
	defer h.running.Store(false)
	for idle := time.Now(); time.Since(idle) < linger; host.Spin(4) {
		if t.work(thread) {
			idle = time.Now()
		}
	}
}
