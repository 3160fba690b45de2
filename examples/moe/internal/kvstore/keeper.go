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
	retryAfter  = time.Second     // a failed call
	batchBytes  = 16 << 20        // of the blocks in one call, unless a page is larger
)

// Keeper saves and restores the caches of one worker. Its methods and those of its entries do not wait for the store. They must be
// called from the goroutine that runs the passes.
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

// queue is the entries that a background goroutine has yet to look at.
type queue struct {
	entries []*Entry
	wake    chan struct{} // has room for one signal; nil without a store
}

func (q *queue) add(e *Entry) {
	q.entries = append(q.entries, e)
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// NewKeeper connects to the store at master in the background. Without an address it saves nothing, and restores nothing at once.
// The Keeper must be closed.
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
		if warn(ctx, err); !sleep(ctx, callTimeout) {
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

// take waits for entries in a queue, and returns them in place of spare. It returns none when ctx has ended.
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

// keyPrefix begins the keys of a request's blocks, and is their group, so that they are evicted together.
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
