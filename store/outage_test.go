package store_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func names(prefix string, n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprint(prefix, i))
	}
	return keys
}

// putAll puts 64 bytes under each key, in one batch.
func putAll(t testing.TB, c *store.Client, keys []string, options store.PutOptions) {
	t.Helper()
	var items []store.Item
	for _, key := range keys {
		items = append(items, store.Item{Key: key, Buffers: [][]byte{value(key, 64)}})
	}
	require.NoError(t, c.PutBatch(ctx, items, options))
}

func present(t testing.TB, c *store.Client, keys []string) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !has(t, c, key) })
}

func failing(path string) func(info.Pool) bool {
	return func(s info.Pool) bool {
		return slices.ContainsFunc(s.Segments, func(x info.Segment) bool { return x.Path == path && x.Error != "" })
	}
}

// breakDisk makes the kernel refuse this process's reads and writes of the values in a disk directory, until repair is called.
func breakDisk(dir string) (repair func(), err error) {
	data := filepath.Join(dir, "serry.data")
	broken, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer broken.Close()
	open, err := os.ReadDir("/proc/self/fd")
	kept := map[int]int{}
	for _, entry := range open {
		if target, _ := os.Readlink("/proc/self/fd/" + entry.Name()); target == data {
			fd, _ := strconv.Atoi(entry.Name())
			kept[fd] = -1
		}
	}
	for fd := range kept {
		if err == nil {
			kept[fd], err = unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
		}
		if err == nil {
			err = unix.Dup2(int(broken.Fd()), fd)
		}
	}
	return func() {
		for fd, original := range kept {
			_, _ = unix.Dup2(original, fd), unix.Close(original)
		}
	}, err
}

func TestLateHostAfterAFullStop(t *testing.T) {
	t.Parallel()
	p, dir, old := newPool(t, master.Config{OffloadOnEvict: true}), t.TempDir(), names("old", 20)
	late := p.withDisks("late", mib, 16*mib, dir)
	putAll(t, late, old, hard)
	require.NoError(t, p.master.Close())
	require.NoError(t, late.Close())
	p.start()
	c := p.withDisks("punctual", mib, 0)
	putAll(t, c, names("new", 2000), plain)
	require.ErrorIs(t, c.Remove(ctx, old[0], force), store.ErrNotFound)
	require.EqualValues(t, 1, p.master.Status().Tombstones)
	p.withDisks("late", 0, 16*mib, dir)
	require.Equal(t, old[1:], present(t, c, old))
	require.Equal(t, info.MountDrops{Removed: 1}, p.master.Status().Counters.MountDrops)
}

func TestMemoryThatWasSavedAfterALostConnectionReturns(t *testing.T) {
	t.Parallel()
	p, keys := newPool(t, master.Config{OffloadOnEvict: true, ClientTTL: time.Second}), names("pinned", 20)
	cfg := store.Config{Master: p.cfg.Listen, Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib, Timeout: patience}
	c, owner := p.client(store.Config{}), startClient(t, cfg)
	putAll(t, c, keys, hard)
	for saved := false; !saved; { // again if the machine has made the owner miss its TTL just before
		p.await("the owner is mounted", settled(2))
		eventually(t, "a sentinel is stored", func() bool { return c.Upsert(ctx, "follows both mounts", []byte{1}, hard) == nil })
		owner.stop()
		saved = settled(2)(p.master.Status())
		if !saved {
			owner.Signal(syscall.SIGCONT)
		}
	}
	p.await("its memory and its disk are away", func(s info.Pool) bool { return s.Segments[0].State == "away" && s.Segments[1].State == "away" })
	require.ErrorIs(t, c.Remove(ctx, keys[0], force), store.ErrNotFound)
	require.NoError(t, p.master.Close())
	owner.Signal(syscall.SIGCONT)
	owner.do("close")
	p.start()
	p.client(cfg)
	require.Equal(t, keys[1:], present(t, c, keys))
}

func TestRestartKeepsTheOrderOfEviction(t *testing.T) {
	t.Parallel()
	p, old := newPool(t, master.Config{}), names("old", 960)
	c := p.withDisks("a", 64*kib, 0)
	putAll(t, c, old, plain)
	p.restart()
	p.await("the owner is back", settled(1))
	putAll(t, c, names("new", 256), plain)
	kept := present(t, c, old)
	require.True(t, len(kept) > 600 && len(kept) < 800, "%d objects are left", len(kept))
	require.Equal(t, old[len(old)-len(kept):], kept)
}

func TestReplicasGoToDifferentNames(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	for _, name := range []string{"shared", "shared", "other"} {
		p.withDisks(name, mib, 0)
	}
	c := p.client(store.Config{})
	for i, preferred := range slices.Repeat([][]string{nil, {"shared"}}, 20) {
		put(t, c, name(i), 10, store.PutOptions{Replicas: 2, Preferred: preferred})
		p.await("it has both replicas", replicated)
		require.ElementsMatch(t, []string{"shared", "other"}, places(t, c, name(i)))
	}
	put(t, c, "three", 10, store.PutOptions{Replicas: 3})
	p.await("clients with one name take the third", replicated)
}

func TestClientStartsWithoutADiskThatHasFailed(t *testing.T) {
	t.Parallel()
	p, parent := newPool(t, master.Config{}), filepath.Join(t.TempDir(), "ssd")
	cfg := store.Config{Master: p.cfg.Listen, Name: "a", Memory: mib, DiskDir: filepath.Join(parent, "serry"), DiskBytes: 16 * mib, Log: quiet}
	c := p.client(cfg)
	put(t, c, "key", 10, hard)
	require.NoError(t, c.Close())
	require.NoError(t, os.Rename(parent, parent+".kept"))
	require.NoError(t, os.WriteFile(parent, nil, 0o600))

	c = p.client(cfg)
	for range 2 { // the next master learns it too
		p.await("its former segment has the error", func(s info.Pool) bool { return failing(cfg.DiskDir)(s) && len(s.Segments) == 2 })
		p.restart()
	}
	cfg.Memory = 0
	_, err := store.Open(ctx, cfg)
	require.ErrorIs(t, err, store.ErrDiskFailed)

	require.NoError(t, os.Remove(parent))
	require.NoError(t, os.Rename(parent+".kept", parent))
	_, err = c.MountDisk(ctx, cfg.DiskDir, cfg.DiskBytes)
	require.NoError(t, err)
	p.await("the disk works", func(s info.Pool) bool { return settled(2)(s) && !failing(cfg.DiskDir)(s) })
	holds(t, c, "key", value("key", 10))
}

func TestDiskThatFailsIsShown(t *testing.T) {
	if _, err := os.Stat("/proc/self/fd"); err != nil {
		t.Skip("needs /proc")
	}
	t.Parallel()
	p, dir := newPool(t, master.Config{}), t.TempDir()
	p.withDisks("disk", 0, 16*mib, dir)
	first := p.withDisks("memory", mib, 0)
	put(t, first, "unreadable", 10, plain)
	p.await("it is on the disk", offloaded(1))
	require.NoError(t, first.Close())
	c := p.withDisks("memory", mib, 0)
	repair, err := breakDisk(dir)
	require.NoError(t, err)
	_, err = c.Get(ctx, "unreadable")
	require.ErrorIs(t, err, store.ErrCorrupt)
	require.ErrorContains(t, err, "I/O error: read "+dir)

	put(t, c, "key", 10, plain)
	p.await("the disk is failing", failing(dir))
	disk := p.master.Status().Segments[0]
	require.True(t, disk.State != "ok" && disk.IOErrors >= 2, "%+v", disk)
	repair()
	p.await("it works again", func(s info.Pool) bool { return offloaded(2)(s) && settled(2)(s) })
}
