package kvstore

import (
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store"
)

const (
	callTimeout = 5 * time.Second // for one call of the store
	retryAfter  = time.Second     // the saver's pause after a failed call
	batchBytes  = 16 << 20        // the most bytes of blocks in one call, unless a single page is larger
)

// Keeper saves and restores the caches of one worker. Its methods and those of its entries do not wait for the store. They must be called
// from the goroutine that runs the model's forward passes.
type Keeper struct {
	tokenBytes int
	stop       context.CancelFunc
	tasks      sync.WaitGroup

	opened chan struct{} // closed when client is set
	client *store.Client

	mu       sync.Mutex
	saves    queue
	restores queue
}

// queue holds the entries that wait for the saver or the restorer. The keeper's lock guards entries.
type queue struct {
	entries []*Entry
	wake    chan struct{} // signals new entries; its capacity is 1, and it is nil without a store
}

func (q *queue) add(e *Entry) {
	q.entries = append(q.entries, e)
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// NewKeeper connects to the store at master in the background. If master is empty, the Keeper saves nothing, and every restore ends at once
// with an empty cache. The Keeper must be closed.
func NewKeeper(master string, cfg llm.Config) *Keeper {
	ctx, stop := context.WithCancel(context.Background())
	k := &Keeper{tokenBytes: int(cfg.KVBytesPerToken()), stop: stop, opened: make(chan struct{})}
	if master == "" {
		return k
	}
	k.saves.wake, k.restores.wake = make(chan struct{}, 1), make(chan struct{}, 1)
	k.tasks.Go(func() {
		defer bug.Caught()
		if k.open(ctx, master) {
			(&saver{Keeper: k}).run(ctx)
		}
	})
	k.tasks.Go(func() {
		defer bug.Caught()
		(&restorer{Keeper: k}).run(ctx)
	})
	return k
}

func (k *Keeper) open(ctx context.Context, master string) bool {
	for {
		var err error
		if k.client, err = store.Open(ctx, store.Config{Master: master, Timeout: callTimeout}); err == nil {
			close(k.opened)
			return true
		}
		warn(ctx, err)
		if !sleep(ctx, callTimeout) {
			return false
		}
	}
}

// Close ends the background work. Positions that were not saved yet are lost.
func (k *Keeper) Close() {
	k.stop()
	k.tasks.Wait()
	if k.client != nil {
		_ = k.client.Close()
	}
}

// take waits until q has entries, and removes and returns all of them. The queue reuses the memory of spare. take returns nil when ctx has
// ended.
func (k *Keeper) take(ctx context.Context, q *queue, spare []*Entry) (entries []*Entry) {
	clear(spare)
	for entries = spare[:0]; len(entries) == 0; {
		select {
		case <-q.wake:
		case <-ctx.Done():
			return nil
		}
		k.mu.Lock()
		entries, q.entries = q.entries, entries
		k.mu.Unlock()
	}
	return entries
}

// newBuffer returns memory for the blocks of one call.
func (k *Keeper) newBuffer() []byte {
	return make([]byte, max(batchBytes, llm.PageTokens*k.tokenBytes))
}

// keyPrefix returns the prefix of the keys of a request's blocks. It is also their group in the store, so they are evicted together.
func keyPrefix(request uint64) string { return "kv/" + strconv.FormatUint(request, 10) + "/" }

// keysBelow returns an item for each block of a request that could begin before position end.
func keysBelow(prefix string, end int) []store.Item {
	items := make([]store.Item, end)
	for pos := range items {
		items[pos].Key = prefix + strconv.Itoa(pos)
	}
	return items
}

func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
