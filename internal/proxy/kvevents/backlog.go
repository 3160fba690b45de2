package kvevents

import (
	"sync"

	"github.com/serry-project/serry/internal/base/storeport"
)

// backlog holds the changes that one subscriber has not been sent. The master adds to it under its own lock, so adding never waits
// for the subscriber: beyond the limit, changes are only counted.
type backlog struct {
	limit int
	ready chan struct{} // has a value while there may be changes

	mu      sync.Mutex
	filling changeList
	dropped int

	taken changeList // owned by the sender; swapped with filling, so that a steady flow allocates nothing
}

// changeList holds changes, and copies of the keys and tenant names that they refer to.
type changeList struct {
	changes []storeport.Change
	bytes   []byte
}

func (l *changeList) keep(b []byte) []byte {
	l.bytes = append(l.bytes, b...)
	return l.bytes[len(l.bytes)-len(b):]
}

func newBacklog(limit int) *backlog { return &backlog{limit: limit, ready: make(chan struct{}, 1)} }

func (b *backlog) add(c storeport.Change) {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := &b.filling
	// A watch begins with one Cleared change for each tenant. There may be any number of them, so they do not count towards the limit.
	if c.Kind == storeport.Cleared {
		b.limit++
	}
	if len(l.changes) >= b.limit {
		b.dropped++
		return
	}
	c.Tenant, c.Key = l.keep(c.Tenant), l.keep(c.Key)
	l.changes = append(l.changes, c)
	select {
	case b.ready <- struct{}{}:
	default:
	}
}

// take returns the waiting changes, which are valid until the next call, and the number of later changes that were dropped.
func (b *backlog) take() (changes []storeport.Change, dropped int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.taken, b.filling = b.filling, changeList{b.taken.changes[:0], b.taken.bytes[:0]}
	dropped, b.dropped = b.dropped, 0
	return b.taken.changes, dropped
}
