package executor

import (
	"errors"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/gpu"
)

// Pools has the Pool of each GPU that the groups of one world use. The zero value is empty.
type Pools struct {
	mu       sync.Mutex
	byDevice map[*gpu.Device]*Pool
}

// Pool is memory that peers can read, and idle events, on one GPU. It grows with use, and is freed when its last user has released
// it. It is safe for concurrent use.
type Pool struct {
	Device *gpu.Device
	blocks *gpu.Pool
	pools  *Pools
	users  int // guarded by pools.mu

	mu      sync.Mutex
	events  []*gpu.Event
	waiting []waitingBlock
}

// waitingBlock is a freed block that a caller's stream may still use.
type waitingBlock struct {
	b      []byte
	stream uintptr
	mark   Mark // zero: the stream was capturing
}

func (ps *Pools) acquire(d *gpu.Device) *Pool {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	p := ps.byDevice[d]
	if p == nil {
		if ps.byDevice == nil {
			ps.byDevice = map[*gpu.Device]*Pool{}
		}
		p = &Pool{Device: d, blocks: d.NewPool(), pools: ps}
		ps.byDevice[d] = p
	}
	p.users++
	return p
}

// Retain adds a user.
func (p *Pool) Retain() {
	p.pools.mu.Lock()
	defer p.pools.mu.Unlock()
	p.users++
}

// Release removes a user.
func (p *Pool) Release() {
	ps := p.pools
	ps.mu.Lock()
	p.users--
	last := p.users == 0
	if last {
		delete(ps.byDevice, p.Device)
	}
	ps.mu.Unlock()
	if last {
		p.close()
	}
}

// close frees everything. Memory must not be unmapped under a kernel, so the chunks stay if a stream does not finish with its block.
func (p *Pool) close() {
	wait := backoff{}
	for p.collect() && p.Device.Err() == nil {
		if wait.pause(); wait.elapsed() > Limit(0) {
			return
		}
	}
	for _, e := range p.events {
		e.Close()
	}
	p.blocks.Close()
}

// Alloc returns a block of n bytes with any content, aligned to 256 bytes.
func (p *Pool) Alloc(n int) ([]byte, error) {
	p.collect()
	b, _, err := p.blocks.Get(n)
	return b, err
}

// Free returns a block that no queued work uses, with the capacity that Alloc gave it. It may be nil.
func (p *Pool) Free(b []byte) { p.blocks.Put(b) }

// FreeAfter returns a block once a caller's stream has finished what it holds now.
func (p *Pool) FreeAfter(b []byte, stream uintptr) {
	if cap(b) == 0 {
		return
	}
	mark, err := p.Mark(stream)
	if err != nil && !errors.Is(err, gpu.ErrCapture) {
		return // nothing tells when it is free
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = append(p.waiting, waitingBlock{b, stream, mark})
}

// collect frees the waiting blocks whose streams have finished with them, and reports whether others are left.
func (p *Pool) collect() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = slices.DeleteFunc(p.waiting, p.reclaim)
	for i := range p.waiting {
		if w := &p.waiting[i]; w.mark.event == nil {
			p.markLocked(w)
		}
	}
	return len(p.waiting) > 0
}

func (p *Pool) reclaim(w waitingBlock) bool {
	if w.mark.event == nil {
		return false
	}
	reached, _ := w.mark.Reached()
	if reached {
		p.events = append(p.events, w.mark.event)
		p.blocks.Put(w.b)
	}
	return reached
}

// markLocked marks the stream of a block that was freed during a capture, if that has ended.
func (p *Pool) markLocked(w *waitingBlock) {
	s := p.Device.Stream(w.stream)
	if capturing, err := s.Capturing(); capturing || err != nil {
		return
	}
	e, err := p.Device.NewEvent()
	if err != nil {
		return
	}
	if s.Record(e) != nil {
		e.Close()
		return
	}
	w.mark = Mark{pool: p, event: e}
}

func (p *Pool) event() (*gpu.Event, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.events)
	if n == 0 {
		return p.Device.NewEvent()
	}
	e := p.events[n-1]
	p.events = p.events[:n-1]
	return e, nil
}

func (p *Pool) recycle(e *gpu.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.events = append(p.events, e)
}
