package store_test

import (
	"bytes"
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

func TestValuesOfAnySize(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	p := newPool(t, master.Config{})
	owner := p.client(store.Config{Memory: 256 * mib})
	for _, c := range []*store.Client{owner, p.client(store.Config{}), p.client(store.Config{Links: "tcp"})} {
		for _, size := range []int{1, 63, 4096, 256*kib + 1, 3 * mib, 64*mib + 5} {
			want := value(c.Name(), size)
			require.NoError(t, c.Put(ctx, "k", want, plain))
			holds(t, c, "k", want)
			n, err := owner.Size(ctx, "k")
			require.NoError(t, err)
			require.EqualValues(t, size, n)
			require.NoError(t, c.Remove(ctx, "k", force))
		}
	}
	p.await("all space is free", func(s info.Pool) bool { return used(s) == 0 && s.Objects == 0 })
}

func TestPutUpsertRemove(t *testing.T) {
	t.Parallel()
	c := open(t, store.Config{Memory: mib})
	key := "../\x00\xff<b>" + strings.Repeat("k", store.MaxKey-8)
	require.NoError(t, c.Put(ctx, key, []byte("one"), hard))
	require.ErrorIs(t, c.Put(ctx, key, []byte("two"), plain), store.ErrExists)
	holds(t, c, key, []byte("one"))
	require.NoError(t, c.Upsert(ctx, key, []byte("three"), plain))
	holds(t, c, key, []byte("three"))
	x, err := c.Stat(ctx, key)
	require.NoError(t, err)
	require.Equal(t, []any{key, info.HardPin, int64(5)}, []any{x.Key, x.Pin, x.Size})

	require.ErrorIs(t, c.Remove(ctx, key, store.RemoveOptions{KeepLeased: true}), store.ErrLeased)
	require.NoError(t, c.Remove(ctx, key, force))
	require.ErrorIs(t, c.Remove(ctx, key, force), store.ErrNotFound)
	found, err := c.Exists(ctx, key)
	require.NoError(t, err)
	require.False(t, found)
	require.Equal(t, store.Stats{Puts: 2, PutBytes: 8, Gets: 2, GetBytes: 8}, c.Stats())
}

func TestTwoPutsOfOneKey(t *testing.T) {
	t.Parallel()
	c := open(t, store.Config{Memory: 16 * mib})
	for round := range 50 {
		errs := make([]error, 4)
		var all sync.WaitGroup
		for i := range errs {
			all.Go(func() { errs[i] = c.Put(ctx, name(round), value(name(i), 10*kib), plain) })
		}
		all.Wait()
		winner := slices.Index(errs, nil)
		holds(t, c, name(round), value(name(winner), 10*kib))
		for _, err := range slices.Delete(errs, winner, winner+1) {
			require.ErrorIs(t, err, store.ErrExists)
		}
	}
}

func TestBatchesBuffersAndRanges(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	p.client(store.Config{Memory: 16 * mib})
	c := p.client(store.Config{Memory: 16 * mib})
	items := make([]store.Item, 2500)
	for i := range items {
		items[i] = store.Item{Key: name(i), Buffers: slices.Collect(slices.Chunk(value(name(i), 1000+i), 777))}
	}
	items[7].Key = ""
	require.ErrorIs(t, c.PutBatch(ctx, items, plain), store.ErrInvalid)
	for i := range items {
		require.Equal(t, i == 7, items[i].Err != nil)
		items[i] = store.Item{Key: name(i), Buffers: [][]byte{make([]byte, 500), {}, make([]byte, 4000)}}
	}
	items[8].Buffers, items[9].Buffers = nil, [][]byte{make([]byte, 1008)}
	items[10].Buffers, items[10].Offsets = [][]byte{make([]byte, 10), make([]byte, 20)}, []int64{1000, 3}
	items[11].Buffers, items[11].Offsets = [][]byte{make([]byte, 12)}, []int64{1000}
	require.ErrorIs(t, c.GetBatch(ctx, items), store.ErrNotFound)
	for i, item := range items {
		want := value(name(i), 1000+i)
		switch i {
		case 7:
		case 9:
			require.ErrorIs(t, item.Err, store.ErrShortBuffer)
			require.EqualValues(t, 1009, item.Size)
		case 10:
			require.Equal(t, [][]byte{want[1000:], want[3:23]}, item.Buffers)
		case 11:
			require.ErrorIs(t, item.Err, store.ErrInvalid)
		default:
			require.NoError(t, item.Err)
			require.Equal(t, want, bytes.Join(item.Buffers, nil)[:item.Size])
		}
	}
	listed := 0
	for x, err := range c.List(ctx, `^key-\d{4}$`) {
		require.NoError(t, err)
		require.Len(t, x.Key, 8)
		listed++
	}
	require.Equal(t, 1500, listed)
	n, err := c.RemoveMatching(ctx, `-1\d\d\d`, force)
	require.NoError(t, err)
	require.Equal(t, 1000, n)
	put(t, c, "unread", 1, plain)
	n, err = c.RemoveAll(ctx, store.RemoveOptions{KeepLeased: true})
	require.NoError(t, err)
	require.GreaterOrEqual(t, n, 1)
	require.False(t, has(t, c, "unread"))
}

func TestStripesSpanSegments(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	for range 4 {
		p.client(store.Config{Memory: 4 * mib})
	}
	c, want := p.client(store.Config{}), value("big", 13*mib+1)
	require.NoError(t, c.PutBatch(ctx, []store.Item{{Key: "big", Buffers: slices.Collect(slices.Chunk(want, mib+3))}}, plain))
	require.Len(t, slices.Compact(slices.Sorted(slices.Values(places(t, c, "big")))), 4)
	p.restart()
	holds(t, c, "big", want)
	part := []store.Item{{Key: "big", Buffers: [][]byte{make([]byte, 7*mib)}, Offsets: []int64{2*mib + 1}}}
	require.NoError(t, c.GetBatch(ctx, part))
	require.True(t, bytes.Equal(want[2*mib+1:][:7*mib], part[0].Buffers[0]))
}

func TestLeaseOutlastsRemovalAndItsTTL(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{LeaseTime: time.Millisecond})
	c := p.client(store.Config{Memory: mib})
	put(t, c, "k", 400*kib, plain)
	items := []store.Item{{Key: "k"}}
	require.NoError(t, c.Lease(ctx, items))
	require.NoError(t, c.Upsert(ctx, "k", []byte("new"), plain))
	for i := range 20 {
		put(t, c, name(i), 300*kib, plain)
	}
	require.NoError(t, c.GetBatch(ctx, items))
	require.True(t, bytes.Equal(value("k", 400*kib), items[0].Buffers[0]))

	require.NoError(t, c.Upsert(ctx, "k", []byte("newer"), hard))
	items[0].Lease.Release()
	require.ErrorIs(t, c.GetBatch(ctx, items), store.ErrChanged)
	put(t, c, "needs the leased space", 900*kib, plain)
}

func TestUploads(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c, want := p.client(store.Config{Memory: 4 * mib}), value("up", mib)
	items := []store.Item{{Key: "whole", Size: mib}, {Key: "gap", Size: mib}, {Key: "aborted", Size: 10}}
	require.NoError(t, c.Begin(ctx, items, plain))
	write := func(item store.Item, from, to int64) error {
		item.Buffers, item.Offsets = [][]byte{want[from:to]}, []int64{from}
		return c.Write(ctx, []store.Item{item})
	}
	require.NoError(t, write(items[0], 1001, mib))
	require.NoError(t, write(items[1], 1, mib))
	require.ErrorIs(t, write(items[0], 0, 1002), store.ErrInvalid)
	lacks(t, c, "whole")

	// A writer that leaves is fenced, which changes the key under the open uploads.
	other := p.client(store.Config{})
	require.NoError(t, other.Begin(ctx, []store.Item{{Key: "abandoned", Size: mib}}, plain))
	require.NoError(t, other.Close())
	p.await("it is fenced", func(s info.Pool) bool { return s.Counters.PutsFenced == 1 && used(s) == 2*mib+64 })

	require.NoError(t, write(items[0], 0, 1001))
	require.ErrorIs(t, c.Commit(ctx, items[:2]), store.ErrInvalid)
	require.NoError(t, items[0].Err)
	require.NoError(t, c.Abort(ctx, items[2:]))
	require.ErrorIs(t, c.Commit(ctx, items[2:]), store.ErrInvalid)
	holds(t, c, "whole", want)
	lacks(t, c, "gap")
	require.EqualValues(t, mib, used(p.master.Status()))
}

func TestBadInput(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c := p.client(store.Config{})
	require.ErrorIs(t, c.Put(ctx, "k", []byte{1}, plain), store.ErrTooLarge)
	p.client(store.Config{Memory: mib})
	put(t, c, "kept", 100, plain)
	require.ErrorIs(t, c.Put(ctx, "k", make([]byte, mib+1), plain), store.ErrTooLarge)
	_, badPattern := c.RemoveMatching(ctx, "(", force)
	_, longPattern := c.RemoveMatching(ctx, strings.Repeat("k", 2000), force)
	for _, err := range []error{
		c.Put(ctx, "", []byte{1}, plain), c.Put(ctx, strings.Repeat("k", store.MaxKey+1), []byte{1}, plain), c.Put(ctx, "k", nil, plain),
		c.Put(ctx, "k", []byte{1}, store.PutOptions{Replicas: 257}), c.Put(ctx, "k", []byte{1}, store.PutOptions{Pin: 9}), badPattern, longPattern,
	} {
		require.ErrorIs(t, err, store.ErrInvalid)
	}

	unmapped, err := unix.Mmap(-1, 0, 4096, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	defer func() { require.NoError(t, unix.Munmap(unmapped)) }()
	items := []store.Item{{Key: "bad", Buffers: [][]byte{unmapped}}, {Key: "good", Buffers: [][]byte{{1}}}}
	require.ErrorIs(t, c.PutBatch(ctx, items, plain), store.ErrInvalid)
	require.NoError(t, items[1].Err)
	_, err = c.GetInto(ctx, "kept", unmapped)
	require.ErrorIs(t, err, store.ErrInvalid)
	holds(t, c, "kept", value("kept", 100))

	canceled, cancel := context.WithCancel(ctx)
	cancel()
	require.ErrorIs(t, c.Put(canceled, "k", []byte{1}, plain), context.Canceled)
	require.NoError(t, c.Close())
	require.ErrorIs(t, c.Put(ctx, "k", []byte{1}, plain), store.ErrClosed)
}

func TestOpenSaysWhatIsWrong(t *testing.T) {
	t.Parallel()
	try := func(cfg store.Config) error {
		cfg.Log = quiet
		_, err := store.Open(ctx, cfg)
		return err
	}
	for _, cfg := range []store.Config{{Master: "redis://x"}, {Master: "h:99999"}, {Memory: -1}, {Memory: 1 << 50}, {Tenant: "a\nb"}} {
		require.ErrorIs(t, try(cfg), store.ErrInvalid, "%+v", cfg)
	}
	p := newPool(t, master.Config{Secret: "right"})
	require.ErrorIs(t, try(store.Config{Master: p.master.Addr(), Secret: "wrong"}), transfer.ErrSecret)
	p.client(store.Config{Secret: "right"})
	require.NoError(t, p.master.Close())
	err := try(store.Config{Master: p.cfg.Listen, Timeout: time.Second})
	require.ErrorIs(t, err, store.ErrUnavailable)
	require.ErrorContains(t, err, p.cfg.Listen)

	e, err := peernet.Open(ctx, peernet.Config{})
	require.NoError(t, err)
	defer e.Close()
	later := protocol.Channel(keyfile.Secret{}, nil)
	later.Info, later.Streams = []byte{protocol.Version + 1}, map[peernet.Kind]func(*peernet.Stream){protocol.StreamCalls: func(s *peernet.Stream) { _ = s.Conn.Close() }}
	channel, err := e.OpenChannel(later)
	require.NoError(t, err)
	defer channel.Close()
	require.ErrorIs(t, try(store.Config{Master: e.Address().TCP[0]}), store.ErrVersion)

	foreign, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer foreign.Close()
	go func() {
		for conn, err := foreign.Accept(); !errors.Is(err, net.ErrClosed); conn, err = foreign.Accept() {
			_ = conn.Close()
		}
	}()
	require.ErrorIs(t, try(store.Config{Master: foreign.Addr().String()}), store.ErrVersion)
}

func TestStoresShareAnEngine(t *testing.T) {
	t.Parallel()
	a := open(t, store.Config{Memory: mib})
	b := open(t, store.Config{Master: a.MasterAddr(), Engine: a.Engine(), Memory: mib, Tenant: "b", Name: "b"})
	put(t, a, "k", 10, store.PutOptions{Replicas: 2})
	lacks(t, b, "k")
	require.NoError(t, b.Close())
	holds(t, a, "k", value("k", 10))
}

// The master and the owner are other processes, so that only the client's allocations count.
func TestPutAndGetAllocateNothing(t *testing.T) {
	if race.Enabled {
		t.Skip("the race detector allocates")
	}
	address := startMaster(t, master.Config{}).address
	startClient(t, store.Config{Master: address, Memory: 64 * mib})
	c, buffer := open(t, store.Config{Master: address}), make([]byte, 64*kib)
	require.Zero(t, testing.AllocsPerRun(300, func() {
		if c.Upsert(ctx, "k", buffer, plain) != nil {
			t.Fail()
		}
		if _, err := c.GetInto(ctx, "k", buffer); err != nil {
			t.Fail()
		}
	}))
}
