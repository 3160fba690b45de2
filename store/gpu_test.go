package store_test

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

func TestGPUPutAndGet(t *testing.T) {
	d, p := gputest.Open(t, 0), newPool(t, master.Config{})
	owner := p.client(store.Config{Memory: 64 * mib})
	for _, c := range []*store.Client{owner, p.client(store.Config{}), p.client(store.Config{Links: "tcp"})} {
		for _, size := range []int{3, 256*kib + 1, 9*mib + 5} {
			want := value(c.Name(), size)
			from, into, middle := gputest.Upload(t, d, want), gputest.Alloc(t, gputest.Open(t, 1), size), make([]byte, size/3)
			items := []store.Item{{Key: "k", Buffers: [][]byte{want[:1], from[1 : size/2], from[size/2:]}}}
			require.NoError(t, c.PutBatch(ctx, items, store.PutOptions{Replace: true}))
			holds(t, owner, "k", want)
			n, err := c.GetInto(ctx, "k", into[:1], middle, into[1+len(middle):])
			require.NoError(t, err)
			require.EqualValues(t, size, n)
			got := gputest.Download(t, into)
			require.True(t, bytes.Equal(want, slices.Concat(got[:1], middle, got[1+len(middle):])))
		}
	}
}

func TestGPUGetVerifiesTheChecksum(t *testing.T) {
	into := gputest.Alloc(t, gputest.Open(t, 0), 4*kib)
	c, memory, want := open(t, store.Config{}), make([]byte, mib), value("k", 4*kib)
	_, err := c.Mount(ctx, memory)
	require.NoError(t, err)
	require.NoError(t, c.Put(ctx, "k", gputest.Upload(t, gputest.Open(t, 0), want), plain))
	memory[bytes.Index(memory, want)+100]++
	_, err = c.GetInto(ctx, "k", into)
	require.ErrorIs(t, err, store.ErrCorrupt)

	_, err = c.Mount(ctx, gputest.Alloc(t, gputest.Open(t, 0), mib))
	require.ErrorIs(t, err, store.ErrInvalid)
	require.ErrorContains(t, err, "host memory")
}

func TestGPUPutWaitsForItsStream(t *testing.T) {
	d, want := gputest.Open(t, 0), value("k", 100*kib)
	source, b, stream := gputest.Upload(t, d, want), gputest.Alloc(t, d, len(want)), gputest.NewStream(t, d)
	c := open(t, store.Config{Memory: mib})
	require.NoError(t, stream.Copy(b, source))
	require.NoError(t, c.Put(gpu.WithStream(ctx, stream.Handle()), "k", b, plain))
	holds(t, c, "k", want)
}

func TestGPUBadBuffersFailAlone(t *testing.T) {
	gputest.Simulated(t)
	broken, want := gputest.Fresh(t, 0), value("k", 100)
	segment := gputest.Expandable(t, gputest.Open(t, 0), 1)
	items := []store.Item{
		{Key: "sticky", Buffers: [][]byte{gputest.Upload(t, broken, want)}},
		{Key: "unmapped", Buffers: [][]byte{segment[len(segment)-50:][:100]}},
		{Key: "good", Buffers: [][]byte{gputest.Upload(t, gputest.Open(t, 0), want)}},
	}
	c := open(t, store.Config{Memory: mib})
	gputest.Poison(broken)
	require.ErrorIs(t, c.PutBatch(ctx, items, plain), gpu.ErrSticky)
	require.ErrorIs(t, items[1].Err, store.ErrInvalid)
	holds(t, c, "good", want)
	lacks(t, c, "sticky")
	lacks(t, c, "unmapped")
}

// layered cuts memory into a block for each key, with one piece in each layer, as engines do.
func layered(keys []string, memory []byte, piece int) (items []store.Item) {
	for _, key := range keys {
		items = append(items, store.Item{Key: key})
	}
	for n := range len(memory) / piece {
		item := &items[n%len(keys)]
		item.Buffers = append(item.Buffers, memory[n*piece:][:piece])
	}
	return items
}

// roundTripLayers puts and gets 8 blocks of 160 pieces through registered memory of d. It returns
// the driver calls of each, apart from polls.
func roundTripLayers(t *testing.T, c *store.Client, d *gpu.Device, piece int) (put, get int64) {
	keys, want := names(c.Name(), 8), value(c.Name(), 8*160*piece)
	from, into := gputest.Upload(t, d, want), gputest.Alloc(t, d, len(want))
	for _, b := range [][]byte{from, into} {
		key, err := c.Engine().Register(b, transfer.RegionOptions{})
		require.NoError(t, err)
		defer func() { require.NoError(t, c.Engine().Unregister(key)) }()
	}
	count := func(call func() error) int64 {
		before := gputest.CallCounts()
		require.NoError(t, call())
		calls := gputest.CallsSince(before)
		return calls.All - calls.Polls
	}
	options := store.PutOptions{Replace: true}
	put = count(func() error { return c.PutBatch(ctx, layered(keys, from, piece), options) })
	for _, item := range layered(keys, want, piece) {
		holds(t, c, item.Key, slices.Concat(item.Buffers...))
	}
	get = count(func() error { return c.GetBatch(ctx, layered(keys, into, piece)) })
	require.True(t, bytes.Equal(want, gputest.Download(t, into)))
	return put, get
}

func TestGPUPiecesShareDriverCalls(t *testing.T) {
	gputest.Simulated(t)
	d, p := gputest.Open(t, 0), newPool(t, master.Config{})
	owner := p.client(store.Config{Memory: 64 * mib})
	for _, c := range []*store.Client{owner, p.client(store.Config{}), p.client(store.Config{Links: "tcp"})} {
		put, get := roundTripLayers(t, c, d, kib)
		require.Less(t, max(put, get), int64(8*160/2), "put: %d, get: %d", put, get)
		roundTripLayers(t, c, d, 100) // most are not aligned for the kernel
	}
}

func TestGPUPiecesAreCopiedIfKernelsCannotReachTheHost(t *testing.T) {
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_HOST_POINTERS", "0")
	d, before := gputest.Fresh(t, 0), gputest.Counts()
	roundTripLayers(t, open(t, store.Config{Memory: 16 * mib}), d, kib)
	require.Zero(t, gputest.Since(before).Launches)
}

func TestGPUPiecesFromADisk(t *testing.T) {
	d, p := gputest.Open(t, 0), newPool(t, master.Config{})
	c, memory := p.withDisks("disk", 0, 16*mib, t.TempDir()), p.withDisks("memory", mib, 0)
	put(t, memory, "k", 64*kib, plain)
	p.await("it is on the disk", offloaded(1))
	require.NoError(t, memory.Close())
	into := gputest.Alloc(t, d, 64*kib)
	require.NoError(t, c.GetBatch(ctx, layered([]string{"k"}, into, kib)))
	require.True(t, bytes.Equal(value("k", 64*kib), gputest.Download(t, into)))
}
