package gpu

import (
	"cmp"
	"errors"
	"slices"
	"sync"
)

const (
	blockAlign = 256
	maxGrowth  = 256 << 20 // the largest chunk that is added, unless a single block needs more
)

// Pool carves blocks from a few chunks of Memory. Chunks stay until Close, so that each is registered and imported once. It is
// safe for concurrent use.
type Pool struct {
	d *Device

	mu     sync.Mutex
	chunks []chunk
	size   int
	closed bool
}

// chunk is one Memory of a Pool, with the list of its free ranges. Pool.mu guards it.
type chunk struct {
	memory *Memory
	free   []span // sorted, and never adjacent
}

// span is a range of byte offsets in a chunk. end is exclusive.
type span struct{ start, end int }

// NewPool returns an empty pool.
func (d *Device) NewPool() *Pool { return &Pool{d: d} }

// Get returns an uninitialized block of n bytes, aligned to 256 bytes, and the Memory that contains it. If n is 0, both are nil.
func (p *Pool) Get(n int) (b []byte, in *Memory, err error) { return p.get(n, true, (*chunk).take) }

// GetLasting is like Get, for a long-lived block. It takes the block from the end of a chunk, where it does not fragment the free space.
func (p *Pool) GetLasting(n int) ([]byte, error) {
	b, _, err := p.get(n, true, (*chunk).takeLast)
	return b, err
}

// Take is like Get, but never grows the pool. It returns nil if the pool has no room.
func (p *Pool) Take(n int) []byte {
	b, _, _ := p.get(n, false, (*chunk).take)
	return b
}

func (p *Pool) get(n int, mayGrow bool, take func(*chunk, int) []byte) (b []byte, in *Memory, err error) {
	if n == 0 {
		return nil, nil, nil
	}
	if err := checkSize(n); err != nil {
		return nil, nil, err
	}
	size := (n + blockAlign - 1) &^ (blockAlign - 1)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, nil, errors.New("the pool of GPU memory is closed")
	}
	for i := 0; ; i++ {
		if i == len(p.chunks) {
			if !mayGrow {
				return nil, nil, nil
			}
			if err := p.grow(size); err != nil {
				return nil, nil, err
			}
		}
		if b := take(&p.chunks[i], size); b != nil {
			return b[:n], p.chunks[i].memory, nil
		}
	}
}

// grow adds a chunk for a block of size bytes. The chunk adds at least a quarter to the pool, up to maxGrowth. It is also a quarter larger
// than the block, because the sizes of successive steps differ a little, and each new maximum would otherwise need another chunk. If the
// GPU is nearly full, the chunk just holds the block.
func (p *Pool) grow(size int) error {
	m, err := p.d.create(max(size+size/4, min(p.size/4, maxGrowth), granule))
	if errors.Is(err, ErrOutOfMemory) {
		m, err = p.d.Create(size)
	}
	if err == nil {
		p.add(m)
	}
	return err
}

func (p *Pool) add(m *Memory) {
	p.chunks = append(p.chunks, chunk{m, []span{{0, len(m.Bytes)}}})
	p.size += len(m.Bytes)
}

// GrowTo adds one chunk if the pool has fewer than n bytes. The pool must not be closed.
func (p *Pool) GrowTo(n int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n <= p.size {
		return nil
	}
	m, err := p.d.Create(n - p.size)
	if err == nil {
		p.add(m)
	}
	return err
}

// Put returns a block that no pending work uses. b must have the start and the capacity that Get gave it, or be nil.
func (p *Pool) Put(b []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if cap(b) == 0 || p.closed {
		return
	}
	for i := range p.chunks {
		c := &p.chunks[i]
		if offset := Address(b) - Address(c.memory.Bytes); offset < uint64(len(c.memory.Bytes)) {
			c.give(span{int(offset), int(offset) + cap(b)})
			return
		}
	}
	panic("a block of GPU memory was returned to the wrong pool")
}

// Size returns the total size of all chunks in bytes.
func (p *Pool) Size() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.size
}

// Close frees the chunks, which no pending work may use.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.chunks {
		c.memory.Close()
	}
	p.chunks, p.size, p.closed = nil, 0, true
}

func (c *chunk) take(size int) []byte {
	for i, s := range c.free {
		if s.end-s.start < size {
			continue
		}
		c.free[i].start += size
		if s.start+size == s.end {
			c.free = slices.Delete(c.free, i, i+1)
		}
		return c.memory.Bytes[s.start : s.start+size : s.start+size]
	}
	return nil
}

func (c *chunk) takeLast(size int) []byte {
	for i, s := range slices.Backward(c.free) {
		if s.end-s.start < size {
			continue
		}
		c.free[i].end -= size
		if s.start+size == s.end {
			c.free = slices.Delete(c.free, i, i+1)
		}
		return c.memory.Bytes[s.end-size : s.end : s.end]
	}
	return nil
}

func (c *chunk) give(s span) {
	i, _ := slices.BinarySearchFunc(c.free, s.start, func(f span, start int) int { return cmp.Compare(f.start, start) })
	if i > 0 && c.free[i-1].end > s.start || i < len(c.free) && c.free[i].start < s.end {
		panic("a block of GPU memory was returned twice")
	}
	if i < len(c.free) && c.free[i].start == s.end {
		s.end = c.free[i].end
		c.free = slices.Delete(c.free, i, i+1)
	}
	if i > 0 && c.free[i-1].end == s.start {
		c.free[i-1].end = s.end
	} else {
		c.free = slices.Insert(c.free, i, s)
	}
}
