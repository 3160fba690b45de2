package store_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func blankFile(t *testing.T, size int64) string {
	path := filepath.Join(t.TempDir(), "device")
	require.NoError(t, os.WriteFile(path, nil, 0o600))
	require.NoError(t, os.Truncate(path, size))
	return path
}

func awaitPlaces(t *testing.T, c *store.Client, key string, want ...string) {
	t.Helper()
	eventually(t, "the copies of "+key, func() bool { return slices.Equal(slices.Sorted(slices.Values(places(t, c, key))), want) })
}

// overwriteOwner does to a device what an owner on another host does.
func overwriteOwner(t *testing.T, path string, until func() bool) {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	defer f.Close()
	eventually(t, "the owner withdraws", func() bool {
		_, err := f.WriteAt(make([]byte, 4096), 64<<10)
		return err == nil && until()
	})
}

func TestReplicasOnDevices(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{OffloadOnEvict: true})
	c := p.client(store.Config{Name: "memory", Memory: 16 << 20})
	p.client(store.Config{Name: "directory", DiskDir: t.TempDir()})
	two := store.PutOptions{DeviceReplicas: 2}
	err := c.Put(ctx, "key", []byte("value"), two)
	require.ErrorIs(t, err, store.ErrInvalid)
	require.ErrorContains(t, err, "the pool has none")

	paths := map[string]string{}
	device := func(name string) *store.Client {
		if paths[name] == "" {
			paths[name] = blankFile(t, 8<<20)
		}
		return p.client(store.Config{Name: name, DiskDir: paths[name], FormatDisk: true})
	}
	a := device("a")
	put(t, c, "plain", 1000, plain)
	put(t, c, "key", 100_000, two)
	awaitPlaces(t, c, "key", "a disk", "memory")
	p.restart() // the wish outlives the master
	b := device("b")
	awaitPlaces(t, c, "key", "a disk", "b disk", "memory")
	require.Equal(t, []string{"memory"}, places(t, c, "plain"))

	// With only the devices' copies left, one that is lost is still made again.
	third := device("c")
	require.NoError(t, c.Segments()[0].Unmount())
	overwriteOwner(t, paths["a"], func() bool { return !slices.Contains(places(t, c, "key"), "a disk") })
	awaitPlaces(t, c, "key", "b disk", "c disk")
	for _, owner := range []*store.Client{a, b, third} {
		require.NoError(t, owner.Close())
	}
	device("c")
	holds(t, c, "key", value("key", 100_000))
}

func TestFullDeviceRefusesReplicas(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.client(store.Config{Name: "a", Memory: 16 << 20, DiskDir: blankFile(t, 4<<20), FormatDisk: true})
	options := store.PutOptions{DeviceReplicas: 1, Pin: info.HardPin}
	put(t, c, "first", 1<<20, options)
	awaitPlaces(t, c, "first", "a", "a disk")
	err := c.Put(ctx, "second", value("second", 1<<20), options)
	require.ErrorIs(t, err, store.ErrNoSpace)
	require.ErrorContains(t, err, "block devices")
	require.NoError(t, c.Remove(ctx, "first", force))
	put(t, c, "second", 1<<20, options)
	awaitPlaces(t, c, "second", "a", "a disk")
}

func TestMissingDeviceReplicasAreCounted(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.client(store.Config{Name: "a", Memory: 16 << 20, DiskDir: blankFile(t, 4<<20), FormatDisk: true})
	put(t, c, "key", 1000, store.PutOptions{DeviceReplicas: 2})
	awaitPlaces(t, c, "key", "a", "a disk")
	p.await("a replica is missing", func(s info.Pool) bool { return s.UnderReplicated == 1 })
	p.client(store.Config{Name: "b", DiskDir: blankFile(t, 4<<20), FormatDisk: true})
	p.await("it is written", replicated)
}

func TestMemoryFile(t *testing.T) {
	t.Parallel()
	p, path := newPool(t, master.Config{}), blankFile(t, 16<<20)
	owner, other := p.client(store.Config{}), p.client(store.Config{})
	s, err := owner.MountFile(ctx, path, 8<<20)
	require.NoError(t, err)
	require.EqualValues(t, 6<<20, s.Size())
	_, err = other.MountFile(ctx, path, 0)
	require.ErrorIs(t, err, store.ErrOwned)
	put(t, other, "key", 1<<20, plain)
	holds(t, p.client(store.Config{Links: "tcp"}), "key", value("key", 1<<20))
	image, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Contains(t, string(image), string(value("key", 1<<20)[:1000]))

	require.NoError(t, owner.Close())
	s, err = other.MountFile(ctx, path, 0)
	require.NoError(t, err)
	require.EqualValues(t, 14<<20, s.Size())
	put(t, other, "key", 100, plain)
	overwriteOwner(t, path, func() bool { return len(other.Segments()) == 0 })
	eventually(t, "the key is gone", func() bool { return !has(t, other, "key") })
}

func TestTruncatedMemoryFileIsWithdrawn(t *testing.T) {
	t.Parallel()
	for _, size := range []int64{0, 2 * mib} { // the second keeps the record of the owner
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			t.Parallel()
			p, path := newPool(t, master.Config{}), blankFile(t, 8*mib)
			owner := p.client(store.Config{})
			_, err := owner.MountFile(ctx, path, 0)
			require.NoError(t, err)
			clients := []*store.Client{owner, p.client(store.Config{}), p.client(store.Config{Links: "tcp"})}
			put(t, owner, "key", 100*kib, plain)
			require.NoError(t, os.Truncate(path, size))
			var calls sync.WaitGroup
			soon, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			for i, c := range clients {
				calls.Go(func() { assert.Error(t, c.Put(soon, name(i), value("", 1000), plain)) })
				calls.Go(func() { assert.Error(t, c.GetBatch(soon, []store.Item{{Key: "key"}})) })
			}
			calls.Wait()
			eventually(t, "the memory is withdrawn", func() bool { return len(owner.Segments()) == 0 })
			_, err = owner.Allocate(ctx, mib)
			require.NoError(t, err)
			put(t, owner, "later", 1000, plain)
			holds(t, owner, "later", value("later", 1000))
		})
	}
}
