package collectives

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// Where a peer's GPU memory is mapped already, a read is not posted to a queue. Its copies join the work of an executor, so the reads
// from all peers and the kernel that takes them reach the driver in one call, and need one wait. The read is validated after that wait.
// If the peer may have revoked the key, the read is posted after all. When that succeeds, the key was valid all along, and what was
// computed from the copies stands.

// gpuViewer is a device.Remote that maps a peer's GPU memory. It is *rma.Remote.
type gpuViewer interface {
	ViewGPU(local *gpu.Device, read *device.Request) ([]byte, gpu.View)
}

// peerCopies is the state of such a read.
type peerCopies struct {
	exec   *executor.Executor // nil if the read has only been posted
	limit  time.Duration
	ticket executor.Ticket
	views  []peerView // one for each request
}

type peerView struct {
	gpu.View
	source []byte
}

// queueOn queues the copies of a read that is not posted yet, and reports whether it could. Later work of x may use its destinations.
func (r *read) queueOn(x *executor.Executor, deadline time.Duration) bool {
	viewer, ok := r.from.Remote.(gpuViewer)
	if !ok {
		return false
	}
	p := &r.copies
	for i := range r.requests {
		source, view := viewer.ViewGPU(x.Device, &r.requests[i])
		if view == nil {
			p.release(false)
			return false
		}
		p.views = append(p.views, peerView{view, source})
	}
	for i, v := range p.views {
		x.Copy(r.requests[i].Local, v.source)
	}
	r.state, p.exec, p.ticket, p.limit = readQueued, x, x.Ticket(), executor.Limit(deadline)
	return true
}

// release ends the views, and reports whether all were valid.
func (p *peerCopies) release(copied bool) (valid bool) {
	valid = true
	for _, v := range p.views {
		if !copied {
			v.source = nil
		}
		valid = v.Release(len(v.source)) && valid
	}
	clear(p.views)
	p.views = p.views[:0]
	return valid
}

// checkCopies advances a read that is queued.
func (r *read) checkCopies() {
	switch p := &r.copies; {
	case !p.exec.Reached(p.ticket, p.limit):
		if err := p.exec.Err(); err != nil {
			r.c.failure = err
		}
		r.c.waker.retryWithin(pollEvery)
	case p.release(true):
		r.state = readComplete
		r.c.stall.reset()
	default:
		r.state = readDue
	}
}

// abandonCopies waits until the copies of a queued read have ended. If they hang, their sources stay mapped.
func (r *read) abandonCopies() {
	p := &r.copies
	_ = p.exec.Finish(p.limit) // the executor keeps its error
	if p.exec.Hung() {
		p.views = nil
	}
	p.release(false)
}
