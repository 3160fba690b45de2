package transfer

import (
	"slices"
	"sync"
)

// running is the set of jobs that may still access local memory. Unregister, Rekey and Close use it to stop them.
type running struct {
	mu     sync.Mutex
	left   sync.Cond // signalled when a job is removed
	jobs   []*job
	serial uint64
	closed bool
}

func (x *running) init() { x.left.L = &x.mu }

func (x *running) add(j *job) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.closed {
		return ErrClosed
	}
	x.serial++
	j.index, j.serial, x.jobs = len(x.jobs), x.serial, append(x.jobs, j)
	return nil
}

func (x *running) remove(j *job) {
	x.mu.Lock()
	defer x.mu.Unlock()
	last := len(x.jobs) - 1
	x.jobs[last].index = j.index
	x.jobs[j.index] = x.jobs[last]
	x.jobs[last] = nil
	x.jobs, j.serial = x.jobs[:last], 0
	select {
	case <-j.stop:
	default:
	}
	x.left.Broadcast()
}

// stop cancels the jobs whose requests match, and waits until they no longer access their memory.
func (x *running) stop(why error, match func([]Request) bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	var stopped []*job
	for _, j := range x.jobs {
		if match(j.requests) {
			stopped = append(stopped, j)
			select {
			case j.stop <- why:
			default:
			}
		}
	}
	newest := x.serial
	for slices.ContainsFunc(stopped, func(j *job) bool { return j.serial != 0 && j.serial <= newest }) {
		x.left.Wait()
	}
}

func (x *running) close() {
	x.mu.Lock()
	x.closed = true
	x.mu.Unlock()
	x.stop(ErrClosed, func([]Request) bool { return true })
}
