package master_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/master"
)

var quiet = slog.New(slog.DiscardHandler)

// brokenJournal fails or hangs while broken is set.
type brokenJournal struct {
	journal.Journal
	hangs  bool
	broken atomic.Bool
}

func (j *brokenJournal) Apply(ctx context.Context, _ []journal.Change) error {
	for j.hangs && j.broken.Load() && ctx.Err() == nil {
		time.Sleep(time.Millisecond)
	}
	if j.broken.Load() {
		return syscall.ENOSPC
	}
	return nil
}

func start(t *testing.T, j journal.Journal) *master.Master {
	m, err := master.Start(t.Context(), master.Config{Log: quiet})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	require.NoError(t, m.LeadWith(j))
	return m
}

func join(t *testing.T, m *master.Master, cfg store.Config) *store.Client {
	cfg.Master, cfg.Log = m.Addr(), quiet
	c, err := store.Open(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

func await(t *testing.T, m *master.Master, is func(info.Pool) bool) {
	t.Helper()
	require.Eventually(t, func() bool { return is(m.Status()) }, time.Minute, time.Millisecond)
}

// slowJournal takes its time for each write.
type slowJournal struct{ journal.Journal }

func (slowJournal) Apply(context.Context, []journal.Change) error {
	time.Sleep(100 * time.Millisecond)
	return nil
}

func TestRemoveAllOutlastsTheTimeout(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	m := start(t, slowJournal{journal.None()})
	// With a disk away and a journal that is always busy, each of the removal's 15 steps waits for a write.
	require.NoError(t, join(t, m, store.Config{DiskDir: t.TempDir(), DiskBytes: 16 << 20}).Close())
	go func() {
		for m.SetQuota(ctx, "other", 1) == nil {
			time.Sleep(time.Millisecond)
		}
	}()
	c, err := store.Open(ctx, store.Config{Master: m.Addr(), Memory: 8 << 20, Timeout: 700 * time.Millisecond, Log: quiet})
	require.NoError(t, err)
	defer c.Close()
	items := make([]store.Item, 60_000)
	for i := range items {
		items[i] = store.Item{Key: fmt.Sprint(i), Buffers: [][]byte{{1}}}
	}
	for removed := 0; removed != len(items); { // again if the machine has held up a step
		require.NoError(t, c.PutBatch(ctx, items, store.PutOptions{}))
		removed, _ = c.RemoveAll(t.Context(), store.RemoveOptions{})
	}
}

func TestBrokenJournalDelaysOnlyWhatItMustRecord(t *testing.T) {
	t.Parallel()
	for _, hangs := range []bool{false, true} {
		ctx, j := t.Context(), &brokenJournal{Journal: journal.None(), hangs: hangs}
		m := start(t, j)
		c, disk := join(t, m, store.Config{Memory: 1 << 20}), join(t, m, store.Config{DiskDir: t.TempDir(), DiskBytes: 16 << 20})
		require.NoError(t, c.Put(ctx, "on the disk", []byte("old"), store.PutOptions{}))
		await(t, m, func(p info.Pool) bool { return p.Counters.Offloads == 1 })
		j.broken.Store(true)
		require.NoError(t, disk.Close())
		await(t, m, func(p info.Pool) bool {
			return slices.ContainsFunc(p.Segments, func(s info.Segment) bool { return s.State == "away" })
		})

		err := store.ErrTransfer
		for errors.Is(err, store.ErrTransfer) { // again if the machine has used up the time before the commit
			soon, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
			err = c.Upsert(soon, "on the disk", []byte("new"), store.PutOptions{})
			cancel()
		}
		require.ErrorIs(t, err, store.ErrUnavailable)
		// An owner that the machine delays gets a tombstone, so one of several attempts must succeed.
		require.Eventually(t, func() bool {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
			defer cancel()
			key := time.Now().String()
			if c.Put(ctx, key, []byte("first"), store.PutOptions{}) != nil || c.Upsert(ctx, key, []byte("second"), store.PutOptions{}) != nil {
				return false
			}
			got, _ := c.Get(ctx, key)
			return string(got) == "second" && c.Remove(ctx, key, store.RemoveOptions{}) == nil
		}, time.Minute, time.Millisecond)

		await(t, m, func(p info.Pool) bool { return p.StateError != "" })
		j.broken.Store(false)
		require.NoError(t, c.Upsert(ctx, "on the disk", []byte("new"), store.PutOptions{}))
		await(t, m, func(p info.Pool) bool { return p.StateError == "" })
	}
}
