package kvstore

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"time"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/store"
)

// saveEvery is the least time between two rounds of saving, so that a fast model saves several positions in a block.
const saveEvery = 20 * time.Millisecond

// saver is the goroutine that puts and removes blocks. It copies them straight from the caches, so a slow store costs no memory.
type saver struct {
	*Keeper
	buffer  []byte
	used    int // the bytes of buffer that the current batch uses
	items   []store.Item
	blocks  []savedBlock // one for each item
	failing bool         // the last round has failed, and that was logged
}

// savedBlock records which positions of which entry an item of the batch holds.
type savedBlock struct {
	entry    *Entry
	from, to int
}

func (s *saver) run(ctx context.Context) {
	s.buffer = s.newBuffer()
	for entries := s.take(ctx, &s.saves, nil); entries != nil; entries = s.take(ctx, &s.saves, entries) {
		err, pause := s.round(ctx, entries), saveEvery
		if err != nil {
			pause = retryAfter
			if !s.failing {
				warn(ctx, err)
			}
			s.mu.Lock()
			for _, e := range entries {
				if !e.released { // retry live entries only; the store will evict the blocks of released ones
					e.enqueue()
				}
			}
			s.mu.Unlock()
		}
		s.failing = err != nil
		sleep(ctx, pause)
	}
}

// round removes the blocks of finished requests from the store, and saves the new positions of the other entries. It stops at the first
// error.
func (s *saver) round(ctx context.Context, entries []*Entry) (err error) {
	for _, e := range entries {
		s.mu.Lock()
		offered, remove := e.offered, e.remove
		e.queued = false
		s.mu.Unlock()
		switch {
		case err != nil:
		case remove > 0:
			err = s.client.RemoveBatch(ctx, keysBelow(e.prefix, remove), store.RemoveOptions{})
			if errors.Is(err, store.ErrNotFound) {
				err = nil
			}
		case offered.Len() > 0:
			err = s.add(ctx, e, offered)
		}
	}
	if err != nil {
		s.reset()
		return err
	}
	return s.flush(ctx)
}

// add copies the positions that are not saved yet into the batch, which it flushes whenever it is full.
func (s *saver) add(ctx context.Context, e *Entry, offered llm.Prefix) error {
	for from, to := e.saved, 0; from < offered.Len(); from = to {
		to = min(offered.Len(), from-from%llm.PageTokens+llm.PageTokens)
		size := (to - from) * s.tokenBytes
		if s.used+size > len(s.buffer) {
			if err := s.flush(ctx); err != nil {
				return err
			}
		}
		block := s.buffer[s.used:][:size]
		if !e.borrow(func() { offered.ReadBlock(ep.As[float32](block), from) }) {
			break
		}
		s.used += size
		s.items = append(s.items, store.Item{Key: e.prefix + strconv.Itoa(from), Group: e.prefix, Buffers: [][]byte{block}})
		s.blocks = append(s.blocks, savedBlock{e, from, to})
	}
	return nil
}

func (s *saver) flush(ctx context.Context) error {
	if len(s.items) == 0 {
		return nil
	}
	defer s.reset()
	// An earlier owner may have left a block of another length under the same key.
	err := s.client.PutBatch(ctx, s.items, store.PutOptions{Replace: true})
	for i, b := range s.blocks {
		if s.items[i].Err == nil && b.entry.saved == b.from {
			b.entry.saved = b.to
		}
	}
	return err
}

func (s *saver) reset() {
	clear(s.blocks)
	s.items, s.blocks, s.used = s.items[:0], s.blocks[:0], 0
}

// warn logs an error of the store, unless the Keeper is being closed.
func warn(ctx context.Context, err error) {
	if ctx.Err() == nil {
		slog.Warn("the KV store has failed; after a takeover, what it lacks is computed again", "error", err)
	}
}
