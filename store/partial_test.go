package store_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func slow(s info.Pool) bool {
	return slices.ContainsFunc(s.Segments, func(x info.Segment) bool { return x.State == "slow" })
}

// blocks returns the items from one number up to another, with values of one size.
func blocks(from, to, size int) (items []store.Item) {
	for i := from; i < to; i++ {
		items = append(items, store.Item{Key: name(i), Buffers: [][]byte{value(name(i), size)}})
	}
	return items
}

func TestSmallOwnerNeitherEmptiesNorCapsThePool(t *testing.T) {
	t.Parallel()
	p, twice := newPool(t, master.Config{}), store.PutOptions{Replicas: 2}
	c := p.client(store.Config{Name: "large", Memory: 32 * mib})
	require.NoError(t, c.PutBatch(ctx, blocks(0, 100, 64*kib), twice))
	p.client(store.Config{Name: "small", Memory: mib})
	p.await("the small owner is full", func(s info.Pool) bool { return s.Counters.Restores >= 16 })
	for i := 100; i < 200; i++ {
		put(t, c, name(i), 64*kib, twice)
	}
	require.ElementsMatch(t, []string{"large", "small"}, places(t, c, name(199)), "a put evicts for its replicas")
	put(t, c, "larger than half the pool", 17*mib, twice)
	s := p.master.Status()
	require.EqualValues(t, 201, s.Objects)
	require.Zero(t, s.Counters.Evictions)
	require.Positive(t, s.Counters.ReplicaEvictions)
}

func TestPinnedReplicaDisplacesOnlySpareOnes(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{HighWatermark: 1, EvictionRatio: 0.001})
	a, b := p.client(store.Config{Name: "a", Memory: 4 * mib}), p.client(store.Config{Name: "b", Memory: mib})
	p.client(store.Config{Name: "c", Memory: mib})
	require.NoError(t, a.PutBatch(ctx, blocks(0, 8, 64*kib), store.PutOptions{Preferred: []string{"c"}}))
	require.NoError(t, a.PutBatch(ctx, blocks(8, 16, 64*kib), store.PutOptions{Replicas: 2, Preferred: []string{"a", "c"}}))
	require.NoError(t, a.PutBatch(ctx, blocks(16, 28, 64*kib), store.PutOptions{Replicas: 2, Pin: info.HardPin, Preferred: []string{"a", "b"}}))
	p.await("all have their replicas", replicated)
	require.NoError(t, b.Close())
	p.await("eight pinned objects are restored", func(s info.Pool) bool { return s.Counters.ReplicaEvictions == 8 && s.UnderReplicated == 12 })
	require.EqualValues(t, 28, p.master.Status().Objects)
}

func TestLargePutEvictsAboutItsOwnSize(t *testing.T) {
	t.Parallel()
	const capacity = 8 * mib
	for _, sizes := range [][2]int{{4 * kib, mib}, {kib, 32 * kib}, {16 * kib, 2 * mib}} {
		small, large := sizes[0], sizes[1]
		p := newPool(t, master.Config{HighWatermark: 1, EvictionRatio: 0.001})
		c, items := p.client(store.Config{Memory: capacity}), blocks(0, capacity/small, small)
		require.NoError(t, c.PutBatch(ctx, items, plain))
		rand.New(rand.NewPCG(1, 1)).Shuffle(len(items), func(i, j int) { items[i], items[j] = items[j], items[i] })
		require.NoError(t, c.GetBatch(ctx, items)) // the order of use is no longer that of the addresses
		put(t, c, "large", large, plain)
		require.Less(t, p.master.Status().Counters.EvictedBytes, uint64(large*5/2), sizes)
		holds(t, c, "large", value("large", large))
	}
}

func TestCopiesWaitForADiskThatPauses(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{ClientTTL: time.Hour})
	c := p.client(store.Config{Memory: 16 * mib})
	disk := startClient(t, store.Config{Master: p.cfg.Listen, DiskDir: t.TempDir(), DiskBytes: 16 * mib})
	disk.stop()
	require.NoError(t, c.PutBatch(ctx, blocks(0, 50, kib), hard))
	p.await("its owner is slow", slow)
	require.NoError(t, c.PutBatch(ctx, blocks(50, 100, kib), hard))
	disk.Signal(syscall.SIGCONT)
	p.await("all are on the disk", offloaded(100))
}

func TestSilentOwnerHoldsUpNoBatch(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{ClientTTL: time.Hour})
	c := p.client(store.Config{Name: "a", Memory: mib, Links: "tcp"})
	b := startClient(t, store.Config{Master: p.cfg.Listen, Name: "b", Memory: mib})
	put(t, c, "a", 100, store.PutOptions{Preferred: []string{"a"}})
	put(t, c, "b", 100, store.PutOptions{Preferred: []string{"b"}})
	put(t, c, "both", 100, store.PutOptions{Replicas: 2})
	p.await("it has both replicas", replicated)
	require.Equal(t, []string{"b"}, places(t, c, "b"))
	b.stop()
	eventually(t, "its key is a miss", func() bool { return !has(t, c, "b") && has(t, c, "both") })

	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	items := []store.Item{{Key: "a"}, {Key: "b"}, {Key: "both"}}
	require.ErrorIs(t, c.GetBatch(limited, items), store.ErrTransfer)
	require.NoError(t, limited.Err())
	require.ErrorContains(t, items[1].Err, "does not answer the master")
	require.Equal(t, [][]byte{value("a", 100), value("both", 100)}, [][]byte{items[0].Buffers[0], items[2].Buffers[0]})

	b.Signal(syscall.SIGCONT)
	eventually(t, "its key is back", func() bool { return has(t, c, "b") })
	holds(t, c, "b", value("b", 100))
}
