package metadata

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
)

// Entry is a published key. It is safe for concurrent use.
type Entry struct {
	client *Client
	key    string
	stop   context.CancelFunc
	done   chan struct{} // closed when renewal has stopped

	mu    sync.Mutex
	value []byte          // nil after Close
	ours  map[string]bool // the tags of the values that this entry may have written to the server
}

func newEntry(c *Client, key string, value []byte) *Entry {
	ctx, stop := context.WithCancel(context.Background())
	e := &Entry{client: c, key: key, stop: stop, done: make(chan struct{}), value: bytes.Clone(value), ours: map[string]bool{tag(value): true}}
	go e.keepPublished(ctx)
	return e
}

// Update replaces the value. If the server cannot be reached, Update fails and the next renewal stores the value. The error
// wraps ErrTaken if another process has taken the key over.
func (e *Entry) Update(ctx context.Context, value []byte) error {
	if err := checkValue(value); err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.value == nil {
		return ErrClosed
	}
	e.value = bytes.Clone(value)
	return e.store(ctx)
}

// Close removes the key, unless another process has taken it over. It is idempotent.
func (e *Entry) Close() error {
	e.stop()
	<-e.done
	e.client.forget(e)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.value == nil {
		return nil
	}
	e.value = nil
	if err := e.store(context.Background()); !errors.Is(err, ErrTaken) {
		return err
	}
	return nil
}

// store makes the server hold e.value with a fresh lease. The caller holds e.mu.
func (e *Entry) store(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	b := e.client.backend
	for {
		current, err := b.get(ctx, e.key)
		switch {
		case err != nil, current == nil && e.value == nil:
		case current != nil && !e.ours[tag(current)]:
			err = ErrTaken
		case current != nil && bytes.Equal(current, e.value):
			err = b.renew(ctx, e.key, e.value)
		default:
			e.ours[tag(e.value)] = true // a write that fails may still have been applied
			if err = b.swap(ctx, e.key, current, e.value); err == nil {
				e.ours = map[string]bool{tag(e.value): true}
			}
		}
		if !errors.Is(err, errConflict) {
			return e.client.failed(e.key, err)
		}
	}
}

// keepPublished renews the entry, and logs each change between success and failure.
func (e *Entry) keepPublished(ctx context.Context) {
	defer bug.Caught()
	defer close(e.done)
	tick := time.NewTicker(e.client.lease / 6)
	defer tick.Stop()
	var last error
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		e.mu.Lock()
		err := e.store(ctx)
		e.mu.Unlock()
		switch log := e.client.log; {
		case ctx.Err() != nil:
		case errors.Is(err, ErrTaken) && !errors.Is(last, ErrTaken):
			log.Error("another process has taken over this name; give each process its own", "err", err)
		case err != nil && last == nil:
			log.Warn("cannot renew a published name; new peers may not find this process until the server is back", "err", err)
		case err == nil && last != nil:
			log.Info("the name is published again", "key", e.key)
		}
		last = err
	}
}
