package kvstore

import (
	"time"

	"github.com/serry-project/serry/examples/moe/internal/llm"
)

// Entry tracks the KV cache of one request and its copy in the store, from Keeper.Track until Release.
type Entry struct {
	keeper   *Keeper
	prefix   string // the common prefix of its keys in the store
	cache    *llm.Cache
	restored chan struct{} // closed when the restorer has finished with the cache; nil if no restore was started
	limit    int           // the most positions to restore
	saved    int           // the positions that the store has; set by the restorer, and afterwards used only by the saver

	// The keeper's lock guards these.
	offered  llm.Prefix
	queued   bool // the entry is in the saver's queue
	borrowed bool // a background goroutine is using the cache
	released bool
	remove   int // the blocks below this position are to be removed
}

// Track takes over the empty cache of a request. Request numbers must be unique for as long as the store lives.
func (k *Keeper) Track(request uint64, cache *llm.Cache) *Entry {
	return &Entry{keeper: k, prefix: keyPrefix(request), cache: cache}
}

// Restore starts to fill the cache in the background, with up to limit positions from the store. The caller must not use the cache until
// Restored returns true.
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

// Save queues the positions that the cache now holds for saving in the background. They must not change afterwards.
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

// enqueue adds the entry to the saver's queue, unless it is there already or there is no store. The caller must hold the keeper's lock.
func (e *Entry) enqueue() {
	if q := &e.keeper.saves; !e.queued && q.wake != nil {
		e.queued = true
		q.add(e)
	}
}

// borrow runs f, and keeps the cache from being released meanwhile. If the entry has been released already, it returns false without
// running f.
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
	e.borrowed = false
	if e.released {
		e.cache.Release()
	}
	return true
}
