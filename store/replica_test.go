package store_test

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

func TestLostReplicasAreRestored(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c, owner := p.client(store.Config{}), p.client(store.Config{Memory: 16 * mib})
	for i := range 100 {
		put(t, c, name(i), 50*kib, store.PutOptions{Replicas: 2})
	}
	for range 3 {
		p.await("a replica is missing", func(s info.Pool) bool { return s.UnderReplicated == 100 })
		next := p.client(store.Config{Memory: 16 * mib})
		p.await("all are restored", func(s info.Pool) bool { return s.UnderReplicated == 0 && s.Objects == 100 })
		require.NoError(t, owner.Close())
		require.Equal(t, []string{next.Name()}, places(t, c, name(0)))
		for i := range 100 {
			holds(t, c, name(i), value(name(i), 50*kib))
		}
		owner = next
	}
}

func TestCorruptMemory(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	c, memory := p.client(store.Config{Name: "near"}), make([]byte, mib)
	_, err := c.Mount(ctx, memory)
	require.NoError(t, err)
	put(t, c, "single", 1000, hard)
	p.client(store.Config{Memory: mib})
	put(t, c, "double", 1000, store.PutOptions{Replicas: 2})
	p.await("it has both replicas", replicated)
	for _, key := range []string{"single", "double"} {
		x, err := c.Stat(ctx, key)
		require.NoError(t, err)
		memory[x.Copies[slices.IndexFunc(x.Copies, func(at info.Copy) bool { return at.Segment == "near" })].Offset+999] ^= 1
	}
	holds(t, c, "double", value("double", 1000))
	require.EqualValues(t, 1, c.Stats().Failovers)
	_, err = c.Get(ctx, "single")
	require.ErrorIs(t, err, store.ErrCorrupt)
	p.await("both are dropped, and one is restored", func(s info.Pool) bool {
		return s.Counters.CorruptCopies == 2 && s.Objects == 1 && replicated(s)
	})
	lacks(t, c, "single")
}

// A large read from the client's own memory is summed while it is copied.
func TestCorruptOwnMemory(t *testing.T) {
	t.Parallel()
	c, memory := open(t, store.Config{}), make([]byte, 4*mib)
	_, err := c.Mount(ctx, memory)
	require.NoError(t, err)
	const size = 3*mib + 77
	for _, damaged := range []uint64{0, mib + 1, size - 1} {
		put(t, c, "k", size, hard)
		unaligned := make([]byte, size+3)[3:]
		_, err = c.GetInto(ctx, "k", unaligned[:mib+5], unaligned[mib+5:])
		require.NoError(t, err)
		require.True(t, bytes.Equal(value("k", size), unaligned))
		x, err := c.Stat(ctx, "k")
		require.NoError(t, err)
		memory[x.Copies[0].Offset+damaged] ^= 1
		_, err = c.GetInto(ctx, "k", unaligned)
		require.ErrorIs(t, err, store.ErrCorrupt)
		eventually(t, "it is dropped", func() bool { return !has(t, c, "k") })
	}
}

// The checksums differ because the reads overwrite each other, through two mappings of one file. That must cost no replica.
func TestReaderCannotCondemnAReplica(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	p.client(store.Config{Memory: mib})
	c, items := p.client(store.Config{}), []store.Item{{Key: "a"}, {Key: "b"}}
	file, err := os.Create(filepath.Join(t.TempDir(), "shared"))
	require.NoError(t, err)
	defer file.Close()
	require.NoError(t, file.Truncate(100))
	for i := range items {
		put(t, c, items[i].Key, 100, hard)
		view, err := unix.Mmap(int(file.Fd()), 0, 100, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		require.NoError(t, err)
		defer func() { require.NoError(t, unix.Munmap(view)) }()
		items[i].Buffers = [][]byte{view}
	}
	require.ErrorIs(t, c.GetBatch(ctx, items), store.ErrCorrupt)
	put(t, c, "follows the check", 1, hard)
	holds(t, c, "a", value("a", 100))
}

func TestReplicateAndDrain(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	a, c := p.client(store.Config{Name: "a", Memory: 8 * mib}), p.client(store.Config{})
	for i := range 600 {
		put(t, c, name(i), 4*kib, hard)
	}
	require.ErrorIs(t, a.Segments()[0].Drain(ctx), store.ErrNoSpace)
	put(t, c, "k", 10, plain)

	p.client(store.Config{Name: "b", Memory: 8 * mib})
	p.client(store.Config{Name: "c", Memory: 8 * mib})
	put(t, c, "preferred", 10, store.PutOptions{Preferred: []string{"unknown", "c"}})
	require.Equal(t, []string{"c"}, places(t, c, "preferred"))
	require.NoError(t, c.Replicate(ctx, "k", []string{"b"}, nil))
	require.NoError(t, c.Replicate(ctx, "k", []string{"c"}, []string{"a"}))
	require.ElementsMatch(t, []string{"b", "c"}, places(t, c, "k"))
	require.ErrorIs(t, c.Replicate(ctx, "k", []string{"d"}, nil), store.ErrNoSegment)
	require.ErrorIs(t, c.Replicate(ctx, "k", nil, []string{"a"}), store.ErrNoSegment)

	require.NoError(t, a.Segments()[0].Drain(ctx))
	require.NoError(t, a.Segments()[0].Unmount())
	require.Empty(t, a.Segments())
	require.NoError(t, p.master.Drain(ctx, []string{"b"}, []string{"c"}))
	p.restart()
	for i := range 600 {
		holds(t, c, name(i), value(name(i), 4*kib))
	}
	require.Equal(t, []string{"c"}, places(t, c, name(0)))
}

func TestDrainOutlivesTheMaster(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	a := p.client(store.Config{Name: "a", Memory: 8 * mib})
	put(t, a, "pinned", 10, hard)
	require.ErrorIs(t, a.Segments()[0].Drain(ctx), store.ErrNoSpace)
	p.client(store.Config{Name: "b", Memory: 8 * mib})
	require.NoError(t, p.master.Drain(ctx, []string{"b"}, nil))
	for i := range 2 {
		p.restart()
		p.await("only the segment whose drain failed is open", func(s info.Pool) bool {
			states := map[string]string{}
			for _, segment := range s.Segments {
				states[segment.Name] = segment.State
			}
			return states["a"] == "ok" && states["b"] == "draining"
		})
		put(t, a, name(i), 10, store.PutOptions{Preferred: []string{"b"}})
		require.Equal(t, []string{"a"}, places(t, a, name(i)))
	}
}

func TestRangesAreVerified(t *testing.T) {
	t.Parallel()
	for _, reader := range []string{"the owner", "auto", "tcp"} {
		p := newPool(t, master.Config{})
		c, memory := p.client(store.Config{}), make([]byte, mib)
		_, err := c.Mount(ctx, memory)
		require.NoError(t, err)
		if reader != "the owner" {
			c = p.client(store.Config{Links: reader})
		}
		for key, readBefore := range map[string]bool{"damaged before the first read": false, "damaged later": true} {
			put(t, c, key, 100*kib, hard)
			item := store.Item{Key: key}
			for at := 90 * kib; at > 0; at -= 5 { // more ranges than one call to the owner takes
				item.Buffers, item.Offsets = append(item.Buffers, make([]byte, 7)), append(item.Offsets, int64(at))
			}
			if want := value(key, 100*kib); readBefore {
				require.NoError(t, c.GetBatch(ctx, []store.Item{item}))
				for i, b := range item.Buffers {
					require.True(t, bytes.Equal(want[item.Offsets[i]:][:7], b))
				}
			}
			x, err := c.Stat(ctx, key)
			require.NoError(t, err)
			memory[x.Copies[0].Offset+50*kib] ^= 1
			part := []store.Item{{Key: key, Buffers: [][]byte{make([]byte, 2)}, Offsets: []int64{50*kib - 1}}}
			require.ErrorIs(t, c.GetBatch(ctx, part), store.ErrCorrupt, "%s, read by %s", key, reader)
			eventually(t, "it is dropped", func() bool { return !has(t, c, key) })
		}
	}
}

func TestLaterPutsAvoidAnOwnerThatOnlyTheMasterReaches(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	engine, err := transfer.Open(ctx, transfer.Config{Listen: []string{"127.0.0.1:0"}, Secret: "refuses the transfers of others", Log: quiet})
	require.NoError(t, err)
	t.Cleanup(func() { _ = engine.Close() })
	far := p.client(store.Config{Name: "far", Memory: mib, Engine: engine})
	_, err = far.Allocate(ctx, mib)
	require.NoError(t, err)
	c, preferFar := p.client(store.Config{Name: "near", Memory: mib}), store.PutOptions{Preferred: []string{"far"}}
	eventually(t, "a put gets no space there", func() bool {
		require.NoError(t, c.Upsert(ctx, "first", []byte("x"), preferFar))
		later := []store.Item{{Key: "later", Size: 1000}}
		require.NoError(t, c.Begin(ctx, later, preferFar))
		defer func() { _ = c.Abort(ctx, later) }()
		s := p.master.Status().Segments // sorted by name
		return s[0].Used+s[1].Used == 0
	})
}
