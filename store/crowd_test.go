package store_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

func TestHotObjectGainsAReplicaThatOutlivesItsOwner(t *testing.T) {
	p := newPool(t, master.Config{})
	first := p.client(store.Config{Name: "first", Memory: 4 * mib})
	c := p.client(store.Config{Name: "second", Memory: 4 * mib})
	put(t, c, "hot", 64*kib, store.PutOptions{Preferred: []string{"first"}})
	eventually(t, "it has an extra", func() bool {
		crowd := slices.Repeat([]store.Item{{Key: "hot"}}, 16)
		require.NoError(t, c.Lease(ctx, crowd))
		for _, item := range crowd {
			item.Lease.Release()
		}
		return len(places(t, c, "hot")) > 1
	})
	require.NoError(t, first.Close())
	p.await("it is an ordinary one", func(s info.Pool) bool { return s.ExtraReplicas == 0 })
	holds(t, c, "hot", value("hot", 64*kib))
}

// The outcomes are the same if a delay lets the wait run out, so the test does not require that the put has waited.
func TestPutMeetsAnUpload(t *testing.T) {
	long.Slow(t)
	p := newPool(t, master.Config{})
	writer, c := p.client(store.Config{Memory: mib}), p.client(store.Config{})
	begin := func(key string) []store.Item {
		upload := []store.Item{{Key: key, Size: kib, Buffers: [][]byte{value("upload", kib)}, Offsets: []int64{0}}}
		require.NoError(t, writer.Begin(ctx, upload, plain))
		require.NoError(t, writer.Write(ctx, upload))
		return upload
	}
	start := func(key string) chan error {
		done, before := make(chan error, 1), p.master.Status().Counters.PutsContended
		go func() { done <- c.Put(ctx, key, value("put", kib), plain) }()
		p.await("it waits", func(s info.Pool) bool { return s.Counters.PutsContended > before || len(done) > 0 })
		return done
	}

	upload, done := begin("committed"), start("committed")
	if err := writer.Commit(ctx, upload); err == nil {
		require.ErrorIs(t, <-done, store.ErrExists)
		holds(t, c, "committed", value("upload", kib))
	} else {
		require.ErrorIs(t, err, store.ErrExists)
		require.NoError(t, <-done)
	}

	upload, done = begin("aborted"), start("aborted")
	require.NoError(t, writer.Abort(ctx, upload))
	require.NoError(t, <-done)
	holds(t, c, "aborted", value("put", kib))

	upload, done = begin("stalled"), start("stalled")
	require.NoError(t, <-done)
	require.ErrorIs(t, writer.Commit(ctx, upload), store.ErrExists)
}

func TestBatchWithAKeyTwice(t *testing.T) {
	p := newPool(t, master.Config{})
	c := p.client(store.Config{Memory: mib})
	items := slices.Repeat([]store.Item{{Key: "twice", Size: 1, Buffers: [][]byte{{1}}}}, 2)
	require.NoError(t, c.Begin(ctx, items, plain))
	require.NoError(t, c.Abort(ctx, items))
	require.ErrorIs(t, c.PutBatch(ctx, items, plain), store.ErrExists)
	require.NoError(t, items[0].Err)
	require.Zero(t, p.master.Status().Counters.PutsContended, "a put has waited for itself")
}
