package store_test

import (
	"context"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func TestDrainCoversDisks(t *testing.T) {
	t.Parallel()
	for what, target := range map[string]func(p *pool){
		"to a disk": func(p *pool) { p.withDisks("new", 0, 16*mib, p.t.TempDir()) },
		"to memory": func(p *pool) { p.withDisks("new", 16*mib, 0) },
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			p := newPool(t, master.Config{})
			old, c := p.withDisks("old", mib, 16*mib, t.TempDir(), t.TempDir()), p.client(store.Config{})
			for i := range 48 {
				put(t, c, name(i), 64*kib, plain)
			}
			target(p)
			p.withDisks("other", 16*mib, 16*mib, t.TempDir())
			require.NoError(t, p.master.Drain(ctx, []string{"old"}, []string{"new"}))
			p.restart()
			p.await("its memory and disks stay closed and empty", func(s info.Pool) bool {
				return len(slices.DeleteFunc(s.Segments, func(x info.Segment) bool { return x.State != "draining" || x.Copies > 0 })) == 3
			})
			require.NoError(t, old.Close())
			for i := range 48 {
				holds(t, c, name(i), value(name(i), 64*kib))
			}
		})
	}
}

func TestDrainSaysWhatStays(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.withDisks("a", mib, 16*mib, t.TempDir())
	put(t, c, "pinned", 10, hard)
	put(t, c, "plain", 10, plain)
	require.NoError(t, c.Segments()[0].Drain(ctx))
	err := c.Segments()[1].Drain(ctx)
	require.ErrorIs(t, err, store.ErrNoSpace)
	require.ErrorContains(t, err, "0 stripes stay in memory and 2 on disks, of which 1 are hard-pinned")
	holds(t, c, "plain", value("plain", 10))

	require.NoError(t, c.Segments()[1].Unmount())
	require.ErrorContains(t, p.master.Drain(ctx, []string{"a"}, nil), "is away")
}

func TestDrainWaitsForAReplacement(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	old, c := p.withDisks("old", mib, 0), p.withDisks("full", mib, 0)
	for i := range 28 {
		put(t, c, name(i), 64*kib, store.PutOptions{Preferred: []string{[]string{"old", "full"}[i%2]}})
	}
	done := make(chan error)
	go func() { done <- p.master.Drain(ctx, []string{old.Name()}, nil) }()
	p.await("the drain has begun", func(s info.Pool) bool { return s.Segments[1].State == "draining" })
	p.withDisks("replacement", mib, 0)
	require.NoError(t, <-done)
	require.EqualValues(t, 28, p.master.Status().Objects)
}

func TestOwnerSavesWithoutAMaster(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{OffloadOnEvict: true})
	dirs := []string{t.TempDir(), t.TempDir()}
	owner, c := p.withDisks("a", 4*mib, 2*mib, dirs...), p.client(store.Config{})
	for i := range 40 { // more than one disk holds
		put(t, c, name(i), 64*kib, plain)
	}
	require.NoError(t, c.Upsert(ctx, name(0), []byte("new"), plain))
	require.NoError(t, c.Remove(ctx, name(1), force))
	require.NoError(t, p.master.Close())
	require.NoError(t, owner.Close())

	p.start()
	require.ErrorIs(t, c.Remove(ctx, name(2), force), store.ErrNotFound)
	p.withDisks("a", 0, 2*mib, dirs...)
	holds(t, c, name(0), []byte("new"))
	lacks(t, c, name(1))
	lacks(t, c, name(2))
	for i := 3; i < 40; i++ {
		holds(t, c, name(i), value(name(i), 64*kib))
	}
}

func TestUpsertsBesideAStoppingMasterAreSaved(t *testing.T) {
	t.Parallel()
	p, dir := newPool(t, master.Config{OffloadOnEvict: true}), t.TempDir()
	owner, c := p.withDisks("a", 4*mib, 8*mib, dir), p.client(store.Config{})
	writing, stop := context.WithCancel(ctx)
	defer stop()
	var writers errgroup.Group
	acknowledged := make([]atomic.Int64, 8)
	for w := range acknowledged {
		writers.Go(func() error {
			for n := int64(1); ; n++ {
				err := c.Upsert(writing, name(w), strconv.AppendInt(nil, n, 10), plain)
				if err != nil {
					return err
				}
				acknowledged[w].Store(n)
			}
		})
	}
	p.await("every key has been replaced", func(info.Pool) bool {
		for w := range acknowledged {
			if acknowledged[w].Load() < 2 {
				return false
			}
		}
		return true
	})
	require.NoError(t, p.master.Close())
	stop()
	require.Error(t, writers.Wait())
	require.NoError(t, owner.Close())

	p.start()
	p.withDisks("a", 0, 8*mib, dir)
	for w := range acknowledged {
		got, err := c.Get(ctx, name(w))
		require.NoError(t, err)
		last := acknowledged[w].Load() // the upsert after it may have lost only its answer
		require.Contains(t, []string{strconv.FormatInt(last, 10), strconv.FormatInt(last+1, 10)}, string(got))
	}
}

func TestDrainMovesSmallObjectsInBatches(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{})
	old, keys := p.withDisks("old", mib, 0), names("small", 3000)
	putAll(t, old, keys, plain)
	c := p.withDisks("new", mib, 0)
	done := make(chan error)
	go func() { done <- old.Segments()[0].Drain(ctx) }()
	for _, key := range slices.Backward(keys[2900:]) { // these are dropped from the first batch
		require.NoError(t, c.Remove(ctx, key, force))
	}
	require.NoError(t, <-done)
	require.NoError(t, old.Close())
	p.restart()
	require.Equal(t, keys[:2900], present(t, c, keys))
	for _, key := range keys[:2900] {
		holds(t, c, key, value(key, 64))
	}
}

func TestOwnerEvictsFromAFullDiskToSave(t *testing.T) {
	t.Parallel()
	for _, keep := range []bool{false, true} {
		p, dir := newPool(t, master.Config{OffloadOnEvict: true, NoEviction: keep}), t.TempDir()
		owner, c := p.withDisks("a", mib, 100*kib, dir), p.client(store.Config{})
		put(t, c, "old", 64*kib, plain)
		require.NoError(t, owner.Close())
		owner = p.withDisks("a", mib, 100*kib, dir)
		put(t, c, "new", 64*kib, plain)
		require.NoError(t, p.master.Close())
		require.NoError(t, owner.Close())
		p.start()
		p.withDisks("a", 0, 100*kib, dir)
		require.Equal(t, []bool{keep, !keep}, []bool{has(t, c, "old"), has(t, c, "new")})
	}
}

func TestOnlyOwnerWaitsForAReplacementUntilItsDeadline(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	old := p.withDisks("old", mib, 0)
	put(t, old, "key", 10, plain)
	grace, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	done := make(chan error)
	go func() { done <- old.Segments()[0].Drain(grace) }()
	p.await("the drain has begun", func(s info.Pool) bool { return s.Segments[0].State == "draining" })
	p.withDisks("replacement", mib, 0)
	require.NoError(t, <-done)
	require.Equal(t, []string{"replacement"}, places(t, old, "key"))
}
