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
