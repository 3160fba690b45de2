package store_test

import (
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func TestEvictionOrder(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.client(store.Config{Memory: 4 * mib})
	put(t, c, "hard", 64*kib, hard)
	put(t, c, "soft", 64*kib, store.PutOptions{Pin: info.SoftPin})
	put(t, c, "cold", 64*kib, plain)
	put(t, c, "hot", 64*kib, plain)
	for _, key := range []string{"hot member", "idle member", "cold a", "cold b"} {
		group := map[bool]string{true: "cold", false: "hot"}[key[0] == 'c']
		require.NoError(t, c.PutBatch(ctx, []store.Item{{Key: key, Group: group, Buffers: [][]byte{value(key, kib)}}}, plain))
	}
	for i := range 300 {
		put(t, c, name(i), 64*kib, plain)
		require.NoError(t, c.PutBatch(ctx, []store.Item{{Key: "growing " + name(i), Group: "growing", Buffers: [][]byte{{1}}}}, plain))
		holds(t, c, "hot", value("hot", 64*kib))
		holds(t, c, "hot member", value("hot member", kib))
	}
	for key, want := range map[string]bool{"hard": true, "soft": true, "idle member": true, "cold": false, "cold a": false, "cold b": false, name(0): false} {
		require.Equal(t, want, has(t, c, key), key)
	}
	require.True(t, has(t, c, name(299)))
	require.True(t, has(t, c, "growing "+name(0)))

	put(t, c, "all the rest", 4*mib-64*kib, plain)
	require.False(t, has(t, c, "soft"))
	holds(t, c, "hard", value("hard", 64*kib))
}

func TestSoftPinEnds(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{KeepSoftPinned: true})
	c := p.client(store.Config{Memory: mib})
	put(t, c, "long", 400*kib, store.PutOptions{Pin: info.SoftPin})
	put(t, c, "short", 400*kib, store.PutOptions{Pin: info.SoftPin, PinTime: time.Second})
	put(t, c, "waits for the short pin", 400*kib, hard)
	require.Equal(t, []bool{true, false}, []bool{has(t, c, "long"), has(t, c, "short")})
	require.ErrorIs(t, c.Put(ctx, "k", make([]byte, 400*kib), store.PutOptions{SpaceWait: 50 * time.Millisecond}), store.ErrNoSpace)
}

func TestExistsSparesAnObjectUntilItIsRead(t *testing.T) {
	t.Parallel()
	c := newPool(t, master.Config{LeaseTime: time.Hour}).client(store.Config{Memory: 4 * mib})
	put(t, c, "asked", 64*kib, plain)
	_, err := c.Exists(ctx, "asked")
	require.NoError(t, err)
	for i := range 400 {
		put(t, c, name(i), 64*kib, plain)
		if i == 200 {
			holds(t, c, "asked", value("asked", 64*kib))
		}
	}
	require.False(t, has(t, c, "asked"))
}

func TestPutWaitsForSpace(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.client(store.Config{Memory: mib})
	put(t, c, "pinned", 700*kib, hard)
	put(t, c, "small", 100*kib, plain)
	require.ErrorIs(t, c.Put(ctx, "k", make([]byte, 500*kib), store.PutOptions{SpaceWait: 50 * time.Millisecond}), store.ErrNoSpace)
	require.True(t, has(t, c, "small"), "a put that cannot fit evicts nothing")

	done := make(chan error)
	go func() { done <- c.Put(ctx, "k", value("k", 500*kib), plain) }()
	p.await("it waits", func(s info.Pool) bool { return s.Counters.PutsWaited == 2 })
	put(t, c, "passes", kib, plain)
	require.NoError(t, c.Remove(ctx, "pinned", force))
	require.NoError(t, <-done)
	holds(t, c, "k", value("k", 500*kib))
}

func TestLargePutAmongSmallOnes(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	p.client(store.Config{Memory: 8 * mib})
	c := p.client(store.Config{Memory: 8 * mib})
	var next atomic.Int64
	var stop atomic.Bool
	var writers sync.WaitGroup
	for range 3 {
		writers.Go(func() {
			for !stop.Load() {
				i := int(next.Add(1))
				if err := c.Put(ctx, name(i), make([]byte, 1+i*7919%(200*kib)), plain); err != nil {
					t.Error(err)
				}
			}
		})
	}
	defer writers.Wait()
	defer stop.Store(true)
	eventually(t, "the pool has turned over", func() bool { return next.Load() > 500 })
	put(t, c, "large", 12*mib, hard)
	holds(t, c, "large", value("large", 12*mib))
}

func TestBatchLargerThanThePool(t *testing.T) {
	t.Parallel()
	c := open(t, store.Config{Memory: 2 * mib})
	items := make([]store.Item, 200)
	for i := range items {
		items[i] = store.Item{Key: name(i), Buffers: [][]byte{value(name(i), 64*kib)}}
	}
	require.NoError(t, c.PutBatch(ctx, items, plain))
	holds(t, c, name(199), value(name(199), 64*kib))
}

func TestObjectLimit(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{MaxObjects: 10})
	c := p.client(store.Config{Memory: mib})
	for i := range 30 {
		put(t, c, name(i), 1, plain)
	}
	require.EqualValues(t, 10, p.master.Status().Objects)
	require.True(t, has(t, c, name(20)))
}

func TestQuotas(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{StrictTenants: true, Quotas: map[string]int64{"b": 8 * mib}})
	a, b := p.client(store.Config{Tenant: "a"}), p.client(store.Config{Tenant: "b", Memory: 8 * mib})
	require.ErrorIs(t, a.Put(ctx, "k", []byte{1}, plain), store.ErrTenant)
	require.NoError(t, p.master.SetQuota(ctx, "a", mib))
	p.restart()
	put(t, b, name(0), 10, plain)
	for i := range 100 {
		put(t, a, name(i), 128*kib, plain)
	}
	require.Equal(t, []info.Tenant{{Name: "a", Quota: mib, Used: mib, Objects: 8}, {Name: "b", Quota: 8 * mib, Used: 10, Objects: 1}}, p.master.Status().Tenants)
	require.ErrorIs(t, a.Put(ctx, "k", make([]byte, mib+1), plain), store.ErrQuota)
	put(t, a, "pinned", mib, hard)
	require.NoError(t, a.Upsert(ctx, "pinned", value("pinned", mib), plain))
	require.ErrorIs(t, a.Put(ctx, "k", []byte{1}, store.PutOptions{SpaceWait: 20 * time.Millisecond}), store.ErrQuota)
	_, err := a.RemoveAll(ctx, force)
	require.NoError(t, err)
	holds(t, b, name(0), value(name(0), 10))
}

func TestDiskTier(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, onEvict := range []bool{false, true} {
		p := newPool(t, master.Config{OffloadOnEvict: onEvict})
		owner := p.client(store.Config{Name: "owner", Memory: 2 * mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib})
		p.client(store.Config{Name: "diskless", Memory: 2 * mib})
		c := p.client(store.Config{Links: "tcp"})
		for i := range 40 {
			put(t, c, name(i), 200*kib, plain)
		}
		require.Equal(t, []string{"owner disk"}, places(t, c, name(0)))
		for i := range 40 {
			holds(t, []*store.Client{c, owner}[i%2], name(i), value(name(i), 200*kib))
		}
		require.Positive(t, c.Stats().DiskReads)
		part := []store.Item{{Key: name(0), Buffers: [][]byte{make([]byte, 5), make([]byte, 70*kib)}, Offsets: []int64{199 * kib, 7}}}
		require.NoError(t, c.GetBatch(ctx, part))
		require.Equal(t, [][]byte{value(name(0), 200*kib)[199*kib:][:5], value(name(0), 200*kib)[7:][:70*kib]}, part[0].Buffers)
		eventually(t, "the second read has promoted it", func() bool { return len(places(t, c, name(0))) == 2 })

		for i := 40; i < 150; i++ {
			put(t, c, name(i), 200*kib, plain)
		}
		require.False(t, has(t, c, name(1)))
		holds(t, c, name(120), value(name(120), 200*kib))
		require.True(t, slices.ContainsFunc(p.master.Status().Segments, func(s info.Segment) bool { return s.Disk && s.Used > 14*mib && s.Used <= s.Size }))
	}
}

func TestPromotionEvictsLittleFromFragmentedMemory(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{})
	for range 2 {
		p.client(store.Config{Memory: 8 * mib, DiskDir: t.TempDir(), DiskBytes: 32 * mib})
	}
	c := p.client(store.Config{})
	put(t, c, "large", mib, plain)
	const objects = 600
	for i := range objects {
		put(t, c, name(i), 32*kib, plain)
	}
	p.await("all are on a disk", func(s info.Pool) bool { return s.Counters.Offloads > objects })
	require.Len(t, places(t, c, "large"), 1)
	for _, i := range rand.Perm(objects) { // the order of use no longer follows the addresses
		holds(t, c, name(i), value(name(i), 32*kib))
	}
	before := p.master.Status().Counters.EvictedBytes
	eventually(t, "it is promoted", func() bool {
		holds(t, c, "large", value("large", mib))
		return len(places(t, c, "large")) == 2
	})
	require.Less(t, int64(p.master.Status().Counters.EvictedBytes-before), int64(5*mib))
}
