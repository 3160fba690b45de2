package proxy

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

var (
	errTooLarge = errors.New("too large")
	errNoMemory = errors.New("the proxy's buffers are full")
)

const (
	firstBuffer = 2048     // the size with which every buffer begins
	keptBuffer  = 64 << 10 // the size up to which a stream keeps a buffer between events
)

// pool is a semaphore that knows how much of it is taken.
type pool struct {
	free *semaphore.Weighted
	used atomic.Int64
}

func newPool(size int64) *pool { return &pool{free: semaphore.NewWeighted(size)} }

func (p *pool) TryAcquire(n int64) bool {
	ok := p.free.TryAcquire(n)
	p.used.Add(either(ok, n, 0))
	return ok
}

func (p *pool) Acquire(ctx context.Context, n int64) error {
	err := p.free.Acquire(ctx, n)
	p.used.Add(either(err == nil, n, 0))
	return err
}

func (p *pool) Release(n int64) {
	p.used.Add(-n)
	p.free.Release(n)
}

// allowance is one request's share of the memory for bodies and events. One goroutine at a time may use it.
//
// Clients decide how large their requests and answers are, so two rules protect running streams. First, request bodies and answers that are
// not streamed must also fit into a smaller quota, which leaves the rest of the pool to events. Second, a stream waits for memory, and all
// other allocations are refused while a stream waits.
type allowance struct {
	pool  *pool
	quota *semaphore.Weighted // if set, the share counts against it too
	held  int64

	waitCtx context.Context // if set, take waits for memory until this context ends or the duration below has passed
	maxWait time.Duration
}

// bodyQuota returns the part of the pool that bodies may take.
func bodyQuota(pool int64) int64 { return pool - pool/4 }

func (p *Proxy) bodyAllowance() allowance { return allowance{pool: p.buffered, quota: p.bodies} }

// grow returns b with more room, up to one byte beyond limit so that a reader can tell when that is exceeded.
func (a *allowance) grow(b []byte, limit int64) ([]byte, error) {
	if int64(cap(b)) > limit {
		return b, errTooLarge
	}
	size := min(max(firstBuffer, 2*int64(cap(b))), limit+1)
	if !a.take(size - int64(cap(b))) {
		return b, errNoMemory
	}
	return append(make([]byte, 0, size), b...), nil
}

// shrink returns b in a smaller buffer if it uses little of a large one. One large event must not keep its memory for a whole stream.
func (a *allowance) shrink(b []byte) []byte {
	if cap(b) <= keptBuffer || len(b) > keptBuffer/2 {
		return b
	}
	a.giveBack(int64(cap(b) - keptBuffer))
	return append(make([]byte, 0, keptBuffer), b...)
}

// take adds n bytes to the share, if the pool has them.
func (a *allowance) take(n int64) bool {
	if a.quota != nil && !a.quota.TryAcquire(n) {
		return false
	}
	ok := a.pool.TryAcquire(n)
	if !ok && a.waitCtx != nil {
		ctx, cancel := context.WithTimeout(a.waitCtx, a.maxWait)
		ok = a.pool.Acquire(ctx, n) == nil
		cancel()
	}
	if ok {
		a.held += n
	} else if a.quota != nil {
		a.quota.Release(n)
	}
	return ok
}

// readAll reads at most limit bytes. Memory is taken as they arrive, not as a header promises them.
func (a *allowance) readAll(r io.Reader, limit int64) (b []byte, err error) {
	for err == nil {
		if len(b) == cap(b) {
			if b, err = a.grow(b, limit); err != nil {
				return nil, err
			}
		}
		var n int
		n, err = r.Read(b[len(b):cap(b)])
		b = b[:len(b)+n]
	}
	if int64(len(b)) > limit {
		return nil, errTooLarge
	}
	if err != io.EOF {
		return nil, err
	}
	return b, nil
}

func (a *allowance) giveBack(n int64) {
	a.pool.Release(n)
	if a.quota != nil {
		a.quota.Release(n)
	}
	a.held -= n
}

func (a *allowance) release() { a.giveBack(a.held) }
