package blocks

import (
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

const (
	// trimEvery is how long pages may go unused before they are returned. Committing them again costs several times as much
	// as filling them, so a server that alternates between prefill and decode should keep them.
	trimEvery = 10 * time.Second

	// A new block reserves addresses for twice the requested size, so that it can grow in place. These constants bound the extra part.
	leastHeadroom = 1 << 20
	mostHeadroom  = 1 << 30

	// slowBytes is the size from which returning a block would hold up the caller for more than a few milliseconds.
	slowBytes = 32 << 20
)

// Readers tells a Pool about the peers that read its blocks.
type Readers interface {
	// EndLoan reports whether the block of this loan may be overwritten. It makes sure that an evicted rank which is
	// still reading the block will notice.
	EndLoan(*Loan) bool
	Now() time.Duration
}

// Pool holds the blocks of one group. It is safe for concurrent use.
type Pool struct {
	space   Space
	readers Readers

	mu       sync.Mutex
	idle     []*Block // blocks returned by Put; peers may still be reading them
	draining bool     // idle blocks are freed instead of kept, until the next Get
	closed   bool     // no peer reads anything any more
}

// NewPool returns an empty pool.
func NewPool(space Space, readers Readers) *Pool { return &Pool{space: space, readers: readers} }

// Capped reports whether the user has limited the shared memory.
func (p *Pool) Capped() bool { return p.space.Capped() }

// Get returns a block with at least n bytes of addresses and undefined contents. The caller commits the ranges it needs.
func (p *Pool) Get(use Use, n int) (*Block, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.draining = false
	p.poisonUnread()
	now := p.readers.Now()
	p.free(func(b *Block) bool { return now-b.trimmed > trimEvery && p.unread(b) && !b.trim(now) }, false)
	for i, b := range slices.Backward(p.idle) { // the most recently used one is the most likely to be cached
		if b.use == use && len(b.Data) >= n && p.unread(b) {
			p.idle = slices.Delete(p.idle, i, i+1)
			b.checkPoison()
			return b, nil
		}
	}
	p.free(func(b *Block) bool { return b.use == use && p.unread(b) }, false) // the remaining unread blocks of this use are too small
	size := n
	if !p.space.Capped() {
		size += min(max(n, leastHeadroom), mostHeadroom)
	}
	offset, mem, err := p.space.Take(size)
	if err != nil {
		p.free(p.unread, false)
		if offset, mem, err = p.space.Take(n); err != nil {
			return nil, err
		}
	}
	chunks := (len(mem) + chunkBytes - 1) / chunkBytes
	return &Block{Data: mem, Offset: offset, space: p.space, use: use, committed: newBitmap(chunks), used: newBitmap(chunks), trimmed: now}, nil
}

// Alloc is Get, with the first n bytes committed.
func (p *Pool) Alloc(use Use, n int) (*Block, error) {
	b, err := p.Get(use, n)
	if err != nil {
		return nil, err
	}
	if err := b.Commit(0, n); err != nil {
		p.Put(b)
		return nil, err
	}
	return b, nil
}

// Put gives a block back. Its contents stay as they are for as long as its loan lasts.
func (p *Pool) Put(b *Block) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		p.space.Give(b.Offset)
		return
	}
	p.idle = append(p.idle, b)
	p.poisonUnread()
}

// Unread reports whether no peer reads a block any more. The block need not be idle.
func (p *Pool) Unread(b *Block) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.unread(b)
}

// poisonUnread poisons the idle blocks whose loans have ended, in the build with fault points.
func (p *Pool) poisonUnread() {
	if !faultpoint.Enabled {
		return
	}
	for _, b := range p.idle {
		if p.unread(b) {
			b.poison()
		}
	}
}

// Drain frees the idle blocks that no peer reads, and reports whether that was all of them. Tidy frees the rest later.
func (p *Pool) Drain() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.draining = true
	p.free(p.unread, false)
	return len(p.idle) == 0
}

// Tidy ends the loans whose readers have finished, and continues a Drain. It does not block, and reports whether it has to be called again.
func (p *Pool) Tidy() bool {
	if !p.mu.TryLock() {
		return true
	}
	defer p.mu.Unlock()
	p.free(func(b *Block) bool { return p.unread(b) && p.draining }, true)
	return slices.ContainsFunc(p.idle, func(b *Block) bool { return b.Loan.Epoch != 0 })
}

// Close frees all idle blocks, and the others when they are put back. No peer may read any of them.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.free(p.unread, true)
}

// Locked reports whether a goroutine holds the pool's lock. The simulator must then not switch to another goroutine of the process.
func (p *Pool) Locked() bool {
	if !p.mu.TryLock() {
		return true
	}
	p.mu.Unlock()
	return false
}

// unread reports whether no peer reads b any more, and if so clears its loan.
func (p *Pool) unread(b *Block) bool {
	if b.Loan.Epoch != 0 && (p.closed || p.readers.EndLoan(&b.Loan)) {
		b.Loan = Loan{}
	}
	return b.Loan.Epoch == 0
}

// free returns the chosen idle blocks to the Space. With hurry, large blocks are freed in the background. The caller holds p.mu.
func (p *Pool) free(chosen func(*Block) bool, hurry bool) {
	p.idle = slices.DeleteFunc(p.idle, func(b *Block) bool {
		if !chosen(b) {
			return false
		}
		if hurry && b.committed.count()*chunkBytes >= slowBytes {
			go func() {
				defer bug.Caught()
				b.space.Give(b.Offset)
			}()
		} else {
			b.space.Give(b.Offset)
		}
		return true
	})
}
