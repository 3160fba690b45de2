// Package parallel runs loops of short tasks on several threads, without allocating. The caller runs tasks too, and never waits for a
// helper goroutine to start, so a loop on a busy machine takes about as long as on one thread.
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
	// Do runs one task. thread is below MaxThreads, and no two concurrent calls get the same value, so it can index scratch memory.
	Do(task, thread int)
}

// Team runs one loop at a time. The zero Team is ready to use and needs no closing.
type Team struct {
	job     Job
	threads atomic.Int64 // queues in use
	queues  [MaxThreads]queue
	pending atomic.Int64 // tasks that have not finished
	helpers []*helper
}

// queue is a range of tasks. Each thread starts with its own queue, so it mostly reads consecutive memory, and then steals from the others.
type queue struct {
	bounds atomic.Uint64 // the end in the high half, the next task in the low half
	_      [56]byte      // fills a cache line
}

func (q *queue) take() (task int, ok bool) {
	for {
		b := q.bounds.Load()
		if uint32(b) == uint32(b>>32) {
			return 0, false
		}
		if q.bounds.CompareAndSwap(b, b+1) {
			return int(uint32(b)), true
		}
	}
}

// helper is a goroutine that runs tasks for a Team. It exits after linger without work, and the next loop starts it again.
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
	t.threads.Store(int64(threads))
	for i := range threads {
		t.queues[i].bounds.Store(uint64((i+1)*n/threads)<<32 | uint64(i*n/threads))
	}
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
		if spins > 1000 { // a helper was probably descheduled in the middle of a task
			runtime.Gosched()
			host.SchedYield()
		}
	}
}

// work runs the tasks of the thread's own queue, then those left in the others. It reports whether there were any.
func (t *Team) work(thread int) (worked bool) {
	queues := int(t.threads.Load())
	for i := range queues {
		q := &t.queues[(thread+i)%queues]
		for task, ok := q.take(); ok; task, ok = q.take() {
			t.job.Do(task, thread) // t.job is safe to read: Run does not return while this task is pending
			t.pending.Add(-1)
			worked = true
		}
	}
	return worked
}

func (t *Team) help(h *helper, thread int) {
	defer h.running.Store(false)
	for idle := time.Now(); time.Since(idle) < linger; host.Spin(4) {
		if t.work(thread) {
			idle = time.Now()
		}
	}
}
