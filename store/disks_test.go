package store_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// withDisks returns an owner of memory and of disks that have so many bytes each.
func (p *pool) withDisks(name string, memory, size int64, dirs ...string) *store.Client {
	c := p.client(store.Config{Name: name, Memory: memory})
	for _, dir := range dirs {
		_, err := c.MountDisk(ctx, dir, size)
		require.NoError(p.t, err)
	}
	return c
}

func TestSeveralDisks(t *testing.T) {
	t.Parallel()
	p, dirs := newPool(t, master.Config{}), []string{t.TempDir(), t.TempDir()}
	owner, c := p.withDisks("a", mib, 2*mib, dirs...), p.client(store.Config{})
	_, err := owner.MountDisk(ctx, dirs[1], 2*mib)
	require.ErrorContains(t, err, dirs[1])
	for i := range 48 { // more than the memory and one disk hold
		put(t, c, name(i), 64*kib, plain)
	}
	require.NoError(t, owner.Close())

	owner = p.withDisks("a", 0, 2*mib, dirs[1], dirs[0])
	for i := range 48 {
		holds(t, c, name(i), value(name(i), 64*kib))
	}
	require.NoError(t, owner.Segments()[0].Unmount())
	left := 0
	for i := range 48 {
		if has(t, c, name(i)) {
			holds(t, c, name(i), value(name(i), 64*kib))
			left++
		}
	}
	require.True(t, left >= 48-32 && left <= 32, "one disk has %d objects", left)
}

func TestPrefetch(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{PromoteAfter: -1})
	c := p.withDisks("a", mib, 16*mib, t.TempDir())
	for i := range 48 {
		put(t, c, name(i), 64*kib, plain)
	}
	p.await("all are on the disk", offloaded(48))
	require.NoError(t, c.ExistsBatch(ctx, []store.Item{{Key: name(2)}}))
	items := []store.Item{{Key: name(0)}, {Key: "missing"}, {Key: name(1)}, {Key: name(0)}, {Key: name(47)}}
	require.NoError(t, c.PrefetchBatch(ctx, items))
	require.ErrorIs(t, items[1].Err, store.ErrNotFound)
	require.EqualValues(t, 64*kib, items[2].Size)
	for i := range 2 {
		eventually(t, "it is in memory", func() bool { return slices.Contains(places(t, c, name(i)), "a") })
		holds(t, c, name(i), value(name(i), 64*kib))
	}
	require.Equal(t, []string{"a disk"}, places(t, c, name(2)))
	s := p.master.Status()
	require.Equal(t, []uint64{2, 0, 48}, []uint64{s.Counters.Promotions, s.Counters.DiskHits, uint64(s.Objects)})
}

func TestNoEviction(t *testing.T) {
	t.Parallel()
	for what, x := range map[string]struct {
		cfg   master.Config
		disk  bool
		least int
		err   error
	}{
		"memory":  {least: 16, err: store.ErrNoSpace},
		"disk":    {disk: true, least: 20, err: store.ErrNoSpace},
		"quota":   {cfg: master.Config{Quotas: map[string]int64{"default": mib / 2}}, least: 8, err: store.ErrQuota},
		"objects": {cfg: master.Config{MaxObjects: 4}, least: 4, err: store.ErrNoSpace},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			x.cfg.NoEviction = true
			p := newPool(t, x.cfg)
			c, n := p.client(store.Config{Memory: mib}), 0
			if x.disk {
				p.withDisks("disk", 0, mib, t.TempDir())
			}
			for ; n < x.least; n++ {
				put(t, c, name(n), 64*kib, store.PutOptions{Pin: info.NoPin + info.Pin(n%2)})
			}
			for ; ; n++ {
				require.Less(t, n, 33, "the pool has accepted more than it can hold")
				if err := c.Put(ctx, name(n), value(name(n), 64*kib), store.PutOptions{SpaceWait: 50 * time.Millisecond}); err != nil {
					require.ErrorIs(t, err, x.err)
					break
				}
			}
			for i := range n {
				holds(t, c, name(i), value(name(i), 64*kib))
			}
		})
	}
}
