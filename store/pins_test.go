package store_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func TestMovedUpsertIsSaved(t *testing.T) {
	t.Parallel()
	p, dir := newPool(t, master.Config{OffloadOnEvict: true}), t.TempDir()
	old, keys := p.withDisks("old", mib, 0), names("key", 20)
	for range 2 {
		putAll(t, old, keys[:10], store.PutOptions{Replace: true, Pin: info.HardPin})
		putAll(t, old, keys[10:], store.PutOptions{Replace: true})
	}
	p.restart()
	p.await("the owner is back", settled(1))
	next := p.withDisks("next", mib, 16*mib, dir)
	require.NoError(t, p.master.Drain(ctx, []string{"old"}, nil))
	require.NoError(t, old.Close())
	require.NoError(t, p.master.Close())
	require.NoError(t, next.Close())
	p.start()
	require.Equal(t, keys, present(t, p.withDisks("next", 0, 16*mib, dir), keys))
}

func TestPinsSurviveACrashOfTheMasterAndThenAStop(t *testing.T) {
	t.Parallel()
	settings := master.Config{Dir: t.TempDir(), OffloadOnEvict: true}
	m := startMaster(t, settings)
	cfg := store.Config{Master: m.address, Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib, Timeout: patience}
	owner := open(t, cfg)
	writing, stop := context.WithCancel(ctx)
	defer stop()
	var writers sync.WaitGroup
	acknowledged := make([]atomic.Int64, 8)
	for w := range acknowledged {
		writers.Go(func() {
			for n := int64(1); owner.Upsert(writing, name(w), strconv.AppendInt(nil, n, 10), hard) == nil; n++ {
				acknowledged[w].Store(n)
			}
		})
	}
	for w := range acknowledged {
		eventually(t, "the key has been replaced", func() bool { return acknowledged[w].Load() > 2 })
	}
	m.kill()
	stop()
	writers.Wait()
	require.NoError(t, owner.Close())

	cfg.Master = startMaster(t, settings).address
	c := open(t, cfg)
	for w := range acknowledged {
		got, err := c.Get(ctx, name(w))
		require.NoError(t, err)
		last := acknowledged[w].Load() // the upsert after it may have lost only its answer
		require.Contains(t, []string{strconv.FormatInt(last, 10), strconv.FormatInt(last+1, 10)}, string(got))
	}
}

func TestCloseMovesHardPins(t *testing.T) {
	t.Parallel()
	for _, dirs := range [][]string{nil, {t.TempDir()}} { // without a disk, and with one that is too small
		p, pinned := newPool(t, master.Config{}), names("pinned", 40)
		leaving := p.withDisks("leaving", mib, 64*kib, dirs...)
		putAll(t, leaving, pinned, hard)
		c := p.withDisks("staying", mib, 0)
		require.NoError(t, leaving.Close())
		p.withDisks("leaving", 0, 64*kib, dirs...)
		require.Equal(t, pinned, present(t, c, pinned))
	}
}

func TestMissingMountIsAFault(t *testing.T) {
	t.Parallel()
	p, dir := newPool(t, master.Config{}), filepath.Join(t.TempDir(), "ssd")
	require.NoError(t, p.withDisks("a", 0, mib, dir).Close())
	require.False(t, failing(dir)(p.master.Status()))
	require.NoError(t, os.Rename(dir, dir+".unmounted"))
	p.withDisks("a", 0, mib, dir)
	p.await("the old disk has an error", failing(dir))
	p.restart()
	p.await("the next master shows it too", failing(dir))
	segments := p.master.Status().Segments
	old := segments[slices.IndexFunc(segments, func(s info.Segment) bool { return s.Error != "" })]
	require.NoError(t, p.master.Forget(ctx, old.ID))
	p.await("only the new disk is left", settled(1))
}

// The last owner to stop may have no room for the pins of all.
func TestOwnersThatStopInTurnSaveTheirOwnPins(t *testing.T) {
	t.Parallel()
	grace, cancel := context.WithTimeout(ctx, 4*patience)
	defer cancel()
	for _, drains := range []bool{true, false} {
		p, dirs := newPool(t, master.Config{OffloadOnEvict: true}), []string{t.TempDir(), t.TempDir()}
		first, last := p.withDisks("first", mib, mib, dirs[0]), p.withDisks("last", mib, 8*mib, dirs[1])
		pinned := names("pinned", 40)
		putAll(t, first, pinned, store.PutOptions{Pin: info.HardPin, Preferred: []string{"first"}})
		for _, s := range first.Segments() {
			if drains && !s.Disk() {
				require.NoError(t, s.Drain(grace))
			}
		}
		require.NoError(t, first.Close())
		require.NoError(t, last.Close())
		require.Equal(t, pinned, present(t, p.withDisks("first", 0, mib, dirs[0]), pinned))
	}
}

func TestCloseReportsLostPins(t *testing.T) {
	t.Parallel()
	for why, stopMaster := range map[string]bool{"add another owner": false, "no master answers": true} {
		p := newPool(t, master.Config{})
		c := p.withDisks("only", mib, 0)
		putAll(t, c, names("pinned", 3), hard)
		putAll(t, c, names("cached", 5), plain)
		if stopMaster {
			require.NoError(t, p.master.Close())
			eventually(t, "the client has noticed", func() bool { return !c.Connected() })
		}
		err := c.Close()
		require.ErrorIs(t, err, store.ErrPinsLost)
		require.ErrorContains(t, err, ": 3 in the memory of only")
		require.ErrorContains(t, err, why)
	}
}

func TestCloseReportsPinsThatADiskHasNoRoomFor(t *testing.T) {
	t.Parallel()
	p, dir := newPool(t, master.Config{OffloadOnEvict: true}), t.TempDir()
	c, pinned := p.withDisks("a", mib, 64*kib, dir), names("pinned", 40)
	putAll(t, c, pinned, hard)
	require.NoError(t, p.master.Close())
	err := c.Close()
	require.ErrorIs(t, err, store.ErrPinsLost)
	p.start()
	kept := present(t, p.withDisks("a", 0, 64*kib, dir), pinned)
	require.NotEmpty(t, kept)
	require.ErrorContains(t, err, ": "+strconv.Itoa(len(pinned)-len(kept))+" in the memory of a")
}
