package kvstore

import (
	"time"

	"github.com/serry-project/serry/examples/moe/internal/llm"
)

// Entry is the cache of one request, from Keeper.Track until Release.
type Entry struct {
	keeper   *Keeper
	prefix   string // of its keys
	cache    *llm.Cache
	restored chan struct{} // closed when the restorer has left the cache; nil if it never had it
	limit    int           // the most positions to restore
	saved    int           // positions in the store; the restorer's, and then the saver's

	// The keeper's lock guards these.
	offered  llm.Prefix
	queued   bool // for the saver
	borrowed bool // a background goroutine is using the cache
	released bool
	remove   int // the blocks below this position are to be removed
}

// Track takes over the empty cache of a request. Request numbers must be unique for as long as the store lives.
func (k *Keeper) Track(request uint64, cache *llm.Cache) *Entry {
	return &Entry{keeper: k, prefix: keyPrefix(request), cache: cache}
}

// Restore begins to fill the cache with up to limit positions from the store. The caller must leave the cache alone until Restored
// reports that this has ended.
func (e *Entry) Restore(limit int) {
	k := e.keeper
	if k.restores.wake == nil {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	e.restored, e.limit = make(chan struct{}), limit
	k.restores.add(e)
}

// Restored waits until Restore has ended, at most until the deadline, and reports whether it has. The cache then holds what was found.
func (e *Entry) Restored(deadline time.Time) bool {
	if e.restored == nil {
		return true
	}
	select {
	case <-e.restored:
	case <-time.After(time.Until(deadline)):
	}
	select {
	case <-e.restored:
		return true
	default:
		return false
	}
}

// Save has the positions that the cache holds now saved. They must not change afterwards.
func (e *Entry) Save() {
	e.keeper.mu.Lock()
	defer e.keeper.mu.Unlock()
	if e.cache.Len() > e.offered.Len() {
		e.offered = e.cache.Prefix()
		e.enqueue()
	}
}

// Release releases the cache, as soon as no background goroutine is copying it. The blocks below position remove are removed from
// the store, and the others stay for the request's next owner.
func (e *Entry) Release(remove int) {
	e.keeper.mu.Lock()
	defer e.keeper.mu.Unlock()
	e.released, e.remove, e.offered = true, remove, llm.Prefix{}
	if !e.borrowed {
		e.cache.Release()
	}
	if remove > 0 {
		e.enqueue()
	}
}

// enqueue needs the keeper's lock.
func (e *Entry) enqueue() {
	if q := &e.keeper.saves; !e.queued && q.wake != nil {
		e.queued = true
		q.add(e)
	}
}

// borrow runs f, which may use the cache, unless that has been released. It reports whether it did.
func (e *Entry) borrow(f func()) bool {
	mu := &e.keeper.mu
	mu.Lock()
	defer mu.Unlock()
	if e.released {
		return false
	}
	e.borrowed = true
	mu.Unlock()
	f()
	mu.Lock()
	if e.borrowed = false; e.released {
		e.cache.Release()
	}
	return true
}
