package p2p

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/pg/internal/errs"
)

// gpus holds the mailbox's executor for each GPU that it has used. mu lets one call at a time use them.
type gpus struct {
	mu        sync.Mutex
	executors []*executor.Executor
	closed    bool
}

var errGPUsClosed = errors.New("the group is closed")

// with runs fn with the executor for d.
func (g *gpus) with(pools *executor.Pools, d *gpu.Device, fn func(*executor.Executor) error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return errGPUsClosed
	}
	for _, x := range g.executors {
		if x.Device == d {
			return fn(x)
		}
	}
	x, err := executor.New(pools, d)
	if err != nil {
		return err
	}
	g.executors = append(g.executors, x)
	return fn(x)
}

// FindGPU checks whether the call's buffer is GPU memory. If so, the call is ordered after the work that is queued on stream. After an
// error the call has ended.
func (c *Call) FindGPU(stream uintptr) error {
	p := c.p
	d, err := gpu.Locate(c.data)
	switch {
	case d == nil && err == nil && stream != 0 && !region.Accessible(c.data, false):
		err = fmt.Errorf("the buffer at %#x is %w", gpu.Address(c.data), region.ErrNotMapped)
	case d != nil && p.cfg.Regions == nil:
		err = errors.New("this group has no transport for GPU memory")
	case d != nil:
		c.device = d
		c.mark, err = d.Mark(stream) // refuses a capturing stream, before a new executor loads kernels
		if err == nil {              // fail now, rather than after a message has been matched and would be lost
			err = p.gpus.with(p.cfg.Pools, d, (*executor.Executor).Err)
		}
	}
	if err != nil {
		return p.finishBlocking(c, c.gpuError(err))
	}
	return nil
}

// gpuError returns the call's error for a GPU failure. If the GPU has become unusable, this process also leaves the world. The caller must
// not hold Mailbox.mu.
func (c *Call) gpuError(err error) error {
	if errors.Is(err, gpu.ErrSticky) {
		return c.p.cfg.GPUFailed(err)
	}
	return errs.During(c.String(), err)
}

// copyOnGPU copies data on the GPU, and waits for the copy. If the wait fails, the copy may still be running, so this process leaves the
// world.
func (c *Call) copyOnGPU(dst, src []byte) error {
	p := c.p
	err := p.gpus.with(p.cfg.Pools, c.device, func(x *executor.Executor) error {
		x.Copy(dst, src)
		return x.Finish(c.gpuLimit())
	})
	if err == nil || err == errGPUsClosed {
		return cmp.Or(p.group.Closed(), err)
	}
	return p.cfg.GPUFailed(err)
}

func (c *Call) gpuLimit() time.Duration { return executor.Limit(c.limit) }

// ReleaseGPUs frees what the mailbox holds on GPUs. Messages that have not been read are lost.
func (p *Mailbox) ReleaseGPUs() {
	p.mu.Lock()
	for r := range p.flows {
		p.flows[r].lent.endAll(p.cfg.Regions)
	}
	p.mu.Unlock()
	g := &p.gpus
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, x := range g.executors {
		x.Close()
	}
	g.executors, g.closed = nil, true
}
