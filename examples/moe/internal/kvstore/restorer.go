package kvstore

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/store"
)

// restorer is the goroutine that fills caches from the store.
type restorer struct {
	*Keeper
	buffer []byte
}

// storedBlock is a block that the store has.
type storedBlock struct {
	key         string
	from, bytes int
}

var errNotConnected = errors.New("its master does not answer")

func (r *restorer) run(ctx context.Context) {
	for entries := r.take(ctx, &r.restores, nil); entries != nil; entries = r.take(ctx, &r.restores, entries) {
		err := r.awaitClient(ctx)
		for _, e := range entries {
			if err == nil { // after a failure of the store, the remaining entries skip it instead of waiting for it
				err = r.restore(ctx, e)
			}
			e.borrow(func() {
				e.cache.Truncate(e.limit)
				e.saved = e.cache.Len()
			})
			close(e.restored)
		}
		if err != nil {
			warn(ctx, err)
		}
	}
}

func (r *restorer) awaitClient(ctx context.Context) error {
	select {
	case <-r.opened:
		if r.client.Connected() {
			return nil
		}
	case <-time.After(callTimeout):
	case <-ctx.Done():
	}
	return errNotConnected
}

// restore fills a cache up to the first position that the store lacks. It returns an error only if the store has failed, and not for
// missing blocks.
func (r *restorer) restore(ctx context.Context, e *Entry) error {
	items := keysBelow(e.prefix, e.limit)
	if err := r.client.ExistsBatch(ctx, items); err != nil {
		return err
	}
	if r.buffer == nil {
		r.buffer = r.newBuffer()
	}
	for blocks := chain(items, r.tokenBytes); len(blocks) > 0; blocks = blocks[len(items):] {
		items = items[:0]
		for room := r.buffer; len(items) < len(blocks) && blocks[len(items)].bytes <= len(room); {
			b := blocks[len(items)]
			items, room = append(items, store.Item{Key: b.key, Buffers: [][]byte{room[:b.bytes]}}), room[b.bytes:]
		}
		_ = r.client.GetBatch(ctx, items) // each item has its error
		for i, item := range items {
			switch b := blocks[i]; {
			case errors.Is(item.Err, store.ErrUnavailable), errors.Is(item.Err, store.ErrTransfer):
				return item.Err
			case item.Err != nil, item.Size != int64(b.bytes): // evicted, corrupt or replaced since the lookup
				return nil
			case !e.borrow(func() { e.cache.WriteBlock(ep.As[float32](item.Buffers[0]), b.from) }):
				return nil
			}
		}
	}
	return nil
}

// chain returns the blocks that cover the longest gapless run of positions from 0. Item i is the lookup of the block that begins at
// position i. An object whose size is impossible for a block is ignored.
func chain(items []store.Item, tokenBytes int) (blocks []storedBlock) {
	for from, end := 0, 0; from <= end && from < len(items); from++ {
		size := int(items[from].Size)
		n := size / tokenBytes
		if items[from].Err == nil && size%tokenBytes == 0 && from%llm.PageTokens+n <= llm.PageTokens && from+n > end {
			blocks, end = append(blocks, storedBlock{items[from].Key, from, size}), from+n
		}
	}
	return blocks
}
