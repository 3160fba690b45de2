package store_test

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func offloaded(n uint64) func(info.Pool) bool {
	return func(s info.Pool) bool { return s.Counters.Offloads >= n }
}

func away(s info.Pool) bool {
	return slices.ContainsFunc(s.Segments, func(x info.Segment) bool { return x.State == "away" })
}

func TestDiskSurvivesItsOwnerAndTheEmbeddedMaster(t *testing.T) {
	t.Parallel()
	cfg := store.Config{Memory: 4 * mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
	c := open(t, cfg)
	put(t, c, "plain", 100*kib, plain)
	put(t, c, "pinned", 100*kib, hard)
	put(t, c, "removed", 100*kib, plain)
	eventually(t, "it is on the disk", func() bool { return len(places(t, c, "removed")) == 2 })
	require.NoError(t, c.Remove(ctx, "removed", force))
	put(t, c, "last", 3*mib, plain)
	require.NoError(t, c.Close())

	c = open(t, cfg)
	eventually(t, "the pinned object is in memory again", func() bool { return len(places(t, c, "pinned")) == 2 })
	holds(t, c, "plain", value("plain", 100*kib))
	holds(t, c, "pinned", value("pinned", 100*kib))
	holds(t, c, "last", value("last", 3*mib))
	lacks(t, c, "removed")
}

func TestNothingReturnsFromADiskThatWasAway(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, order := range []string{"leave, change, restart", "leave, restart, change, restart", "stop, leave, start, change, restart"} {
		t.Run(order, func(t *testing.T) {
			t.Parallel()
			p := newPool(t, master.Config{})
			cfg := store.Config{Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
			owner, c, other := p.client(cfg), p.client(store.Config{}), p.client(store.Config{Tenant: "other"})
			gone := []string{"removed", "replaced", "put again", "matched"}
			for _, key := range append(gone, "kept") {
				put(t, c, key, 1000, hard)
			}
			put(t, other, "kept", 1000, hard)
			p.await("all are on the disk", offloaded(6))

			if order[0] == 's' { // the master does not learn which keys the disk has
				require.NoError(t, p.master.Close())
				require.NoError(t, owner.Close())
				p.start()
			} else {
				require.NoError(t, owner.Close())
				p.await("the disk is away", away)
			}
			if order == "leave, restart, change, restart" {
				p.restart()
			}
			memory := p.client(store.Config{Memory: mib})
			require.ErrorIs(t, c.Remove(ctx, "removed", force), store.ErrNotFound)
			require.NoError(t, c.Upsert(ctx, "replaced", []byte("new"), plain))
			require.NoError(t, c.Put(ctx, "put again", []byte("new"), plain))
			_, err := c.RemoveMatching(ctx, "^mat", force)
			require.NoError(t, err)
			_, err = other.RemoveAll(ctx, force)
			require.NoError(t, err)
			require.NoError(t, memory.Close()) // the new values are lost, so only the master's state knows of them
			p.restart()

			for range 2 {
				owner = p.client(cfg)
				holds(t, c, "kept", value("kept", 1000))
				for _, key := range gone {
					lacks(t, c, key)
				}
				lacks(t, other, "kept")
				p.await("the tombstones are collected", func(s info.Pool) bool { return s.Tombstones == 0 })
				require.NoError(t, owner.Close())
				p.restart()
			}
		})
	}
}

func TestPutsLeaveNoTombstonesForKeysThatADiskLacks(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	owner := p.client(store.Config{DiskDir: t.TempDir(), DiskBytes: 16 * mib})
	c := p.client(store.Config{Memory: mib})
	put(t, c, "k", 10, plain)
	p.await("it is on the disk", offloaded(1))
	require.NoError(t, owner.Close())
	p.await("the disk is away", away)
	require.NoError(t, p.master.SetQuota(ctx, "follows the filter into the journal", 1))
	p.restart()
	for i := range 1000 {
		put(t, c, name(i), 10, plain)
	}
	require.Less(t, p.master.Status().Tombstones, int64(5))
}

func TestForgottenDiskIsEmptied(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	cfg := store.Config{Name: "owner", Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
	owner := p.client(cfg)
	put(t, owner, "k", 10, hard)
	p.await("it is on the disk", offloaded(1))
	require.ErrorIs(t, p.master.Forget(ctx, "owner"), store.ErrNoSegment)
	require.NoError(t, owner.Close())
	p.await("only the disk is left", func(s info.Pool) bool { return away(s) && len(s.Segments) == 1 })
	require.NoError(t, p.master.Forget(ctx, "owner"))
	p.restart()
	lacks(t, p.client(cfg), "k")
}

func TestMasterThatLostItsState(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{})
	cfg := store.Config{Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
	owner := p.client(cfg)
	put(t, owner, "k", 10, plain)
	p.await("it is on the disk", offloaded(1))
	put(t, owner, "former pin", 10, hard)
	require.NoError(t, owner.Remove(ctx, "former pin", force))
	dir := p.cfg.Dir
	p.cfg.Dir = t.TempDir()
	p.restart()
	p.await("the memory is back, and the disk is shown as refused", func(s info.Pool) bool {
		return failing(cfg.DiskDir)(s) && len(s.Segments) == 2 && s.Segments[0].State == "ok"
	})
	lacks(t, owner, "k")

	copied := store.Config{Master: p.cfg.Listen, DiskDir: t.TempDir(), DiskBytes: cfg.DiskBytes, Log: quiet}
	require.NoError(t, os.CopyFS(copied.DiskDir, os.DirFS(cfg.DiskDir)))
	_, err := store.Open(ctx, copied)
	require.ErrorContains(t, err, copied.DiskDir+" holds objects of the pool")

	p.cfg.Dir = dir
	p.restart()
	eventually(t, "the disk is back", func() bool { return has(t, owner, "k") })
	_, err = store.Open(ctx, copied)
	require.ErrorContains(t, err, "is in the pool already")
	holds(t, owner, "k", value("k", 10))
}

// logLines passes on the lines of a log, and drops those for which it has no room.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	select {
	case l <- string(line):
	default:
	}
	return len(line), nil
}

func (l logLines) await(t *testing.T, text string) {
	t.Helper()
	eventually(t, "the log says: "+text, func() bool { return len(l) > 0 && strings.Contains(<-l, text) })
}

func TestHardPinsOutlastAMasterWithoutItsState(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	log := make(logLines, 100)
	owner, err := store.Open(ctx, store.Config{Master: p.cfg.Listen, Memory: mib, Log: slog.New(slog.NewTextHandler(log, nil))})
	require.NoError(t, err)
	t.Cleanup(func() { _ = owner.Close() })
	put(t, owner, "pin", 10, hard)
	_, err = owner.Mount(ctx, make([]byte, 4*mib))
	require.NoError(t, err)
	put(t, owner, "in the other segment", 2*mib, plain)

	dir := p.cfg.Dir
	p.cfg.Dir = t.TempDir()
	p.restart()
	for range owner.Segments() {
		log.await(t, "restart this owner to give them up")
	}
	require.Empty(t, p.master.Status().Segments)
	lacks(t, p.client(store.Config{}), "pin")

	p.cfg.Dir = dir
	p.restart()
	p.await("the memory is back", settled(2))
	holds(t, owner, "pin", value("pin", 10))
	holds(t, owner, "in the other segment", value("in the other segment", 2*mib))
}

func TestOwnerSavesItsPinsBesideAMasterWithoutItsState(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{OffloadOnEvict: true})
	cfg := store.Config{Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
	owner := p.client(cfg)
	for i := range 12 {
		put(t, owner, name(i), 100*kib, plain)
	}
	p.await("the disk holds something", offloaded(1))
	put(t, owner, "pin", 10, hard)

	dir := p.cfg.Dir
	p.cfg.Dir = t.TempDir()
	p.restart()
	p.await("the disk is shown as refused", failing(cfg.DiskDir))
	require.NoError(t, owner.Close())

	p.cfg.Dir = dir
	p.restart()
	holds(t, p.client(cfg), "pin", value("pin", 10))
}

func TestCorruptDisk(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	dir := t.TempDir()
	c := p.client(store.Config{Memory: mib, DiskDir: dir, DiskBytes: 16 * mib})
	put(t, c, "hit", 100*kib, plain)
	put(t, c, "spared", 100*kib, plain)
	require.NoError(t, c.Segments()[0].Drain(ctx))
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	for _, path := range files {
		content, _ := os.ReadFile(path)
		if at := bytes.Index(content, value("hit", 100*kib)[50*kib:][:64]); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY|os.O_SYNC, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte("damage"), int64(at))
			require.NoError(t, errors.Join(err, f.Close()))
		}
	}
	_, err = p.client(store.Config{}).Get(ctx, "hit")
	require.ErrorIs(t, err, store.ErrCorrupt)
	eventually(t, "it is dropped", func() bool { return !has(t, c, "hit") })
	holds(t, c, "spared", value("spared", 100*kib))
}
