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

// Process holds the pools that all worlds of this process share. An inference engine that changes its set of ranks creates a world for each
// set, but has budgeted GPU memory only for the first one.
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
	freed   atomic.Uint64 // counts the calls of FreeAfter and FreeBehind
}

// waitingBlock is a freed block that a caller's stream may still use.
type waitingBlock struct {
	b      []byte
	stream uintptr
	number uint64   // the value of Pool.freed after the call that added the block
	mark   gpu.Mark // zero until the stream has been marked, which is impossible while it captures a graph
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

// Reserve adds a reservation of n bytes, and grows the GPU's pool to the sum of all reservations. The pool stays alive at least until
// release is called.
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

// close waits for the streams that still use freed blocks, and then frees all chunks. If a stream does not finish in time, close leaks the
// chunks, because memory must not be unmapped while a kernel uses it.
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

// Alloc returns an uninitialized block of n bytes, aligned to 256 bytes.
func (p *Pool) Alloc(n int) ([]byte, error) {
	if b := p.blocks.Take(n); b != nil || n == 0 {
		return b, nil
	}
	p.collect()
	b, _, err := p.blocks.Get(n)
	return b, err
}

// Free returns a block to the pool. No queued work may use it. b must have the capacity that Alloc gave it, or be nil.
func (p *Pool) Free(b []byte) { p.blocks.Put(b) }

// FreeAfter returns a block to the pool once the work that is now queued on a caller's stream has finished.
func (p *Pool) FreeAfter(b []byte, stream uintptr) {
	if cap(b) == 0 {
		return
	}
	mark, err := p.Device.Mark(stream)
	if err != nil && !errors.Is(err, gpu.ErrCapture) {
		return // leak the block, since there is no way to learn when the stream has finished with it
	}
	p.addWaiting(b, stream, mark)
}

// FreeBehind is like FreeAfter, but makes no driver call. It suits small blocks, and a stream that an Executor will soon follow again: the
// block is free once that Executor's work has finished. Otherwise the stream is marked when the pool runs out of room.
func (p *Pool) FreeBehind(b []byte, stream uintptr) { p.addWaiting(b, stream, gpu.Mark{}) }

func (p *Pool) addWaiting(b []byte, stream uintptr, mark gpu.Mark) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = append(p.waiting, waitingBlock{b, stream, p.freed.Add(1), mark})
}

// freeUpTo frees the blocks that wait for the stream and were added by calls up to the given number. It need not ask the driver,
// because the caller has seen later work on that stream complete.
func (p *Pool) freeUpTo(stream uintptr, number uint64) {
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
			w.mark, _ = p.Device.Mark(w.stream)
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
