package collectives

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// If a peer's GPU memory is already mapped in this process, a read is not posted to the transport. Its copies are queued on an executor
// instead. The reads from all peers, and the kernel that consumes them, then reach the CUDA driver in one call and need only one wait.
// The kernel may also read the mapped memory itself, and then nothing is copied.
//
// The read is validated after that wait. If the peer may have revoked its key meanwhile, the read is repeated through the transport. If
// that succeeds, the key was valid all along, so the results that were computed from the peer's memory are correct.

// gpuViewer is a device.Remote that maps a peer's GPU memory. It is *rma.Remote.
type gpuViewer interface {
	ViewGPU(local *gpu.Device, read *device.Request) ([]byte, gpu.View)
}

// peerCopies is the state of a read whose copies are queued on an executor.
type peerCopies struct {
	exec   *executor.Executor // nil if the read was posted to the transport instead
	limit  time.Duration
	ticket executor.Ticket
	views  []peerView // the mapped source of each request
}

type peerView struct {
	gpu.View
	source []byte
}

// queueOn queues the copies of a read on the executor x, and reports whether it could. The read must not have been posted yet. Work that is
// queued on x later may use the copied data.
func (r *read) queueOn(x *executor.Executor, deadline time.Duration) bool {
	if !r.view(x.Device) {
		return false
	}
	for i, v := range r.copies.views {
		x.Copy(r.requests[i].Local, v.source)
	}
	r.awaitOn(x, deadline)
	return true
}

// view holds the mappings of all sources of a read, and reports whether they exist.
func (r *read) view(on *gpu.Device) bool {
	viewer, ok := r.from.Remote.(gpuViewer)
	if !ok {
		return false
	}
	p := &r.copies
	for i := range r.requests {
		source, view := viewer.ViewGPU(on, &r.requests[i])
		if view == nil {
			p.release(false)
			return false
		}
		p.views = append(p.views, peerView{view, source})
	}
	return true
}

// awaitOn makes a read whose mappings are held complete with the work that is queued on x.
func (r *read) awaitOn(x *executor.Executor, deadline time.Duration) {
	p := &r.copies
	r.state, p.exec, p.ticket, p.limit = readQueued, x, x.Ticket(), executor.Limit(deadline)
}

// release ends the access to the peer's memory, and reports whether all of its keys stayed valid meanwhile.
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

// checkCopies advances a read whose copies are queued on an executor.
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
	_ = p.exec.Finish(p.limit) // the executor remembers the error, and reports it later
	if p.exec.Hung() {
		p.views = nil
	}
	p.release(false)
}
