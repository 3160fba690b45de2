package proxy

import (
	"sync"
	"sync/atomic"
)

// recordPool is the memory for the records from which streams are continued. When it is full, the largest record is dropped, so that
// a few streams with many log-probabilities cannot leave all others without one.
type recordPool struct {
	limit, each int64  // the limits in bytes for all records together, and for one record
	onDrop      func() // called under the lock whenever a record is dropped

	mu     sync.Mutex
	used   int64
	shares map[*recordShare]int64
}

// recordShare is one stream's part of the pool.
type recordShare struct {
	dropped atomic.Bool // the pool has taken its memory back; the stream frees the record at its next event
}

// take adds n bytes to a share. It returns false if that share was dropped instead.
func (p *recordPool) take(s *recordShare, n int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s.dropped.Load() {
		return false
	}
	p.shares[s] += n
	p.used += n
	if p.shares[s] > p.each {
		p.drop(s)
	}
	for p.used > p.limit {
		largest := s
		for other, size := range p.shares {
			if size > p.shares[largest] {
				largest = other
			}
		}
		p.drop(largest)
	}
	return !s.dropped.Load()
}

func (p *recordPool) drop(s *recordShare) {
	p.used -= p.shares[s]
	delete(p.shares, s)
	s.dropped.Store(true)
	p.onDrop()
}

// release empties a share, which can then be used for a new record.
func (p *recordPool) release(s *recordShare) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.used -= p.shares[s]
	delete(p.shares, s)
	s.dropped.Store(false)
}

func (p *recordPool) bytes() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used
}
