package executor

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Pools has one Pool for each GPU that is in use. The zero value is empty.
type Pools struct {
	mu       sync.Mutex
	byDevice map[*gpu.Device]*Pool
}

// Process is shared by all worlds of the process. An engine that changes its set of ranks makes a world for each set, and has budgeted
// its GPU memory by the first one.
var Process Pools

// Pool is memory that peers can read, on one GPU. It grows with use, and is freed when its last user has released
// it. It is safe for concurrent use.
type Pool struct {
	Device *gpu.Device
	blocks *gpu.Pool
	pools  *Pools
	users  int // guarded by pools.mu

	reserved atomic.Int64 // the sum of the reservations

	mu      sync.Mutex
	waiting []waitingBlock
	freed   atomic.Uint64 // counts the calls of FreeAfter
}

// waitingBlock is a freed block that a caller's stream may still use.
type waitingBlock struct {
	b      []byte
	stream uintptr
	number uint64   // of its FreeAfter
	mark   gpu.Mark // zero: the stream was capturing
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

// Reserve grows the pool of a GPU to the sum of its reservations, of which this one has n bytes. The pool stays until release is called.
func (ps *Pools) Reserve(d *gpu.Device, n int) (release func(), err error) {
	p := ps.acquire(d)
	release = func() {
		p.reserved.Add(-int64(n))
		p.Release()
	}
	if err := p.blocks.GrowTo(int(p.reserved.Add(int64(n)))); err != nil {
		release()
		return nil, err
	}
	return release, nil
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
	for start := time.Now(); p.collect() && p.Device.Err() == nil; time.Sleep(time.Millisecond) {
		if time.Since(start) > Limit(0) {
			return
		}
	}
	p.blocks.Close()
}

// HasRoom reports whether Alloc would now find n bytes without growing the pool.
func (p *Pool) HasRoom(n int) bool {
	b := p.blocks.Take(n)
	p.blocks.Put(b)
	return len(b) == n
}

// Alloc returns a block of n bytes with any content, aligned to 256 bytes.
func (p *Pool) Alloc(n int) ([]byte, error) {
	if b := p.blocks.Take(n); b != nil || n == 0 {
		return b, nil
	}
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
	mark, err := p.Device.Mark(stream)
	if err != nil && !errors.Is(err, gpu.ErrCapture) {
		return // nothing tells when it is free
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = append(p.waiting, waitingBlock{b, stream, p.freed.Add(1), mark})
}

// passed frees the blocks that wait for a stream, up to a number, without asking the driver. Later work of that stream has run.
func (p *Pool) passed(stream uintptr, number uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	left := p.waiting[:0]
	for _, w := range p.waiting {
		if w.stream != stream || w.number > number {
			left = append(left, w)
			continue
		}
		w.mark.Release()
		p.blocks.Put(w.b)
	}
	p.waiting = left
}

// collect frees the waiting blocks whose streams have finished with them, and reports whether others are left.
func (p *Pool) collect() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	left := p.waiting[:0]
	for _, w := range p.waiting {
		if w.mark == (gpu.Mark{}) {
			w.mark, _ = p.Device.Mark(w.stream) // the capture may have ended
		} else if reached, _ := w.mark.Reached(); reached {
			w.mark.Release()
			p.blocks.Put(w.b)
			continue
		}
		left = append(left, w)
	}
	p.waiting = left
	return len(left) > 0
}
