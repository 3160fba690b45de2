// Package gpucopy copies lists of ranges to, from and between GPUs, with one cgo call and one wait for each list. Events and pinned
// buffers come from pools of the process.
package gpucopy

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// hangTime is how long a copy may take before its GPU counts as hung.
const hangTime = time.Minute

// Copier collects copies, and runs them in Wait. The zero value is ready to use. It is not safe for concurrent use, and holds no resources
// after Wait.
type Copier struct {
	busy  []*list
	onGPU bool
	err   error
}

// Copy adds a copy of len(src) bytes. d is the GPU that holds one of the two sides, or nil if both are host memory. Copies are
// not ordered.
func (c *Copier) Copy(d *gpu.Device, dst, src []byte) {
	if d == nil {
		copy(dst, src)
	} else if l := c.listOf(d); l != nil {
		l.copy(dst[:len(src)], src, c.onGPU)
	}
}

// OnGPU declares that, for all copies until the next Wait, the kernels of the copy's GPU can access both the source and the destination.
// Many small copies can then share one kernel launch. It returns c.
func (c *Copier) OnGPU() *Copier {
	c.onGPU = true
	return c
}

// Zero adds a command that fills memory of the GPU d with zeros.
func (c *Copier) Zero(d *gpu.Device, b []byte) {
	if l := c.listOf(d); l != nil {
		l.Zero(b)
	}
}

// Wait runs the copies, waits until all have ended, and returns the first error. Any stream may then use their destinations.
func (c *Copier) Wait() error {
	err := c.err
	for i, l := range c.busy {
		failure := l.finish()
		err = cmp.Or(err, failure)
		if failure == nil {
			lists.put(l)
		} else {
			l.close()
		}
		c.busy[i] = nil
	}
	c.busy, c.err, c.onGPU = c.busy[:0], nil, false
	return err
}

// listOf returns the Copier's list for d, which it takes from the pool on first use. It returns nil after an error.
func (c *Copier) listOf(d *gpu.Device) *list {
	if c.err != nil {
		return nil
	}
	for _, l := range c.busy {
		if l.device == d {
			return l
		}
	}
	l, err := lists.get(d)
	c.err = err
	if err != nil {
		return nil
	}
	c.busy = append(c.busy, l)
	return l
}

// list is a Copier's work on one GPU. Lists are reused through listPool, unless they have failed.
type list struct {
	*gpu.Batch
	device  *gpu.Device
	event   *gpu.Event
	drained bool // after a failure, all of the queued work is known to have finished

	blocks  []kernels.Block   // copies that are not in the batch yet
	pool    *gpu.Pool         // memory for the kernels' index lists
	kernels *kernels.Launcher // nil until it is needed
}

func (l *list) copy(dst, src []byte, onGPU bool) {
	if b := (kernels.Block{Dst: dst, Src: src}); onGPU && len(src) > 0 && b.Suits() {
		l.blocks = append(l.blocks, b)
	} else {
		l.Copy(dst, src)
	}
}

// addBlocks adds the blocks to the batch: as kernels, or as copies if they are few or if the kernels are not loaded.
func (l *list) addBlocks() {
	if len(l.blocks) < kernels.LeastBlocks || !l.hasKernels() || l.kernels.MoveBlocks(l.blocks) != nil {
		for _, b := range l.blocks {
			l.Copy(b.Dst, b.Src)
		}
	}
	clear(l.blocks)
	l.blocks = l.blocks[:0]
}

// hasKernels reports whether the list can launch kernels. It does not load them, because that would wait for the whole GPU.
func (l *list) hasKernels() bool {
	if l.kernels == nil && kernels.Loaded(l.device) {
		l.pool = l.device.NewPool()
		l.kernels, _ = kernels.New(l.Batch, l.pool)
	}
	return l.kernels != nil
}

func (l *list) finish() error {
	l.addBlocks()
	l.Record(l.event)
	for since := time.Now(); ; {
		waited := time.Since(since) // read before the query, in case the process is suspended in between
		done, err := l.Await(l.event, since, gpu.PollSlice)
		if err != nil {
			l.drain()
		}
		if done || err != nil {
			return err
		}
		if waited > hangTime {
			return fmt.Errorf("%v has not finished a copy in %v, and may still perform it; restart this process: %w",
				l.device, hangTime, context.DeadlineExceeded)
		}
	}
}

// drain waits, after a driver error, for the copies that were queued before the failed one.
func (l *list) drain() {
	ctx, cancel := context.WithTimeout(context.Background(), hangTime)
	defer cancel()
	l.drained = l.Stream().Synchronize(ctx) == nil
}

// close frees a failed list's event. It frees the kernels' memory only if no queued work can still use it.
func (l *list) close() {
	l.event.Close()
	if l.kernels != nil && l.drained {
		l.kernels.Close()
		l.pool.Close()
	}
}

var lists listPool

// listPool keeps the idle lists of each GPU, so that a copy need not create an event. It is safe for concurrent use.
type listPool struct {
	mu   sync.Mutex
	idle map[*gpu.Device][]*list
}

func (p *listPool) get(d *gpu.Device) (*list, error) {
	p.mu.Lock()
	if idle := p.idle[d]; len(idle) > 0 {
		defer p.mu.Unlock()
		p.idle[d] = idle[:len(idle)-1]
		return idle[len(idle)-1], nil
	}
	p.mu.Unlock()
	stream, err := d.SharedStream(gpu.ForTransfers)
	if err != nil {
		return nil, err
	}
	event, err := d.NewEvent()
	if err != nil {
		return nil, err
	}
	return &list{Batch: stream.NewBatch(), device: d, event: event}, nil
}

func (p *listPool) put(l *list) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.idle == nil {
		p.idle = map[*gpu.Device][]*list{}
	}
	p.idle[l.device] = append(p.idle[l.device], l)
}
