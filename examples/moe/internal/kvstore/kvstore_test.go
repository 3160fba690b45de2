package kvstore

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/store"
)

const patience = 2 * time.Minute

type fixture struct {
	t     *testing.T
	model *llm.Model
	host  *Host
}

func start(t *testing.T) *fixture {
	dir := t.TempDir()
	llmtest.WriteModel(t, dir, llmtest.Options{Hidden: 160, Context: 1024}) // a head is wider than a panel, and no multiple of it
	m, err := llm.Load(dir, nil)
	require.NoError(t, err)
	host, err := StartHost(t.Context(), SizeFor(0), "auto")
	require.NoError(t, err)
	t.Cleanup(func() { _ = host.Close() })
	name, value, _ := strings.Cut(host.Env[0], "=")
	t.Setenv(name, value)
	return &fixture{t, m, host}
}

func (f *fixture) keeper() *Keeper {
	k := NewKeeper(f.host.MasterAddr(), f.model.Config)
	f.t.Cleanup(k.Close)
	return k
}

// extend computes a fixed text up to position end, and returns the logits of its last row.
func (f *fixture) extend(cache *llm.Cache, end int) []float32 {
	var rows []llm.Row
	for pos := cache.Len(); pos < end; pos++ {
		rows = append(rows, llm.Row{Cache: cache, Pos: pos, Token: int32(pos * pos % 251)})
	}
	logits, err := f.model.Step(f.model.NewBatch(), rows)
	require.NoError(f.t, err)
	return slices.Clone(logits[len(logits)-f.model.Vocab:])
}

// stored returns how many positions of a request the store has without a gap.
func (f *fixture) stored(request uint64) int {
	items, size := keysBelow(keyPrefix(request), f.model.Context), int(f.model.KVBytesPerToken())
	require.NoError(f.t, f.host.ProbeBatch(f.t.Context(), items))
	end := 0
	for _, b := range chain(items, size) {
		end = b.from + b.bytes/size
	}
	return end
}

func (f *fixture) await(request uint64, positions int) {
	f.t.Helper()
	for end := time.Now().Add(patience); f.stored(request) != positions; time.Sleep(5 * time.Millisecond) {
		require.True(f.t, time.Now().Before(end), "the store has %d positions, want %d", f.stored(request), positions)
	}
}

// save extends an entry's cache to each of the ends, and waits until the store has it.
func (f *fixture) save(request uint64, e *Entry, ends ...int) {
	f.t.Helper()
	for _, end := range ends {
		f.extend(e.cache, end)
		e.Save()
		f.await(request, end)
	}
}

// restore gives a request to a new owner, and checks that the next logits are those of a cache that was never lost.
func (f *fixture) restore(k *Keeper, request uint64, limit, want int) *Entry {
	f.t.Helper()
	e := k.Track(request, f.model.NewCache())
	e.Restore(limit)
	require.True(f.t, e.Restored(time.Now().Add(patience)))
	require.Equal(f.t, want, e.cache.Len())
	require.Equal(f.t, f.extend(f.model.NewCache(), want+1), f.extend(e.cache, want+1))
	return e
}

func TestCacheMovesFromOwnerToOwner(t *testing.T) {
	f := start(t)
	first := f.keeper()
	e := first.Track(1, f.model.NewCache())
	f.save(1, e, 70, 71, 72, 100)
	e.Release(0)
	first.Close()

	e = f.restore(f.keeper(), 1, 80, 80) // within a block, so that the new owner's blocks overlap with the old ones
	f.save(1, e, 130)
	e.Release(0)
	e = f.restore(f.keeper(), 1, 500, 130)
	e.Release(131)
	f.await(1, 0)
	for object, err := range f.host.List(t.Context(), "") {
		t.Errorf("%v is left: %v", object, err)
	}
}

func TestRestoreEndsAtTheFirstBadBlock(t *testing.T) {
	f := start(t)
	k, size := f.keeper(), int(f.model.KVBytesPerToken())
	f.save(1, k.Track(1, f.model.NewCache()), 200)
	require.NoError(t, f.host.Upsert(t.Context(), "kv/1/160", make([]byte, 33*size), store.PutOptions{}))
	f.restore(k, 1, 200, 160)
	require.NoError(t, f.host.Upsert(t.Context(), "kv/1/128", make([]byte, size+1), store.PutOptions{}))
	f.restore(k, 1, 200, 128)
	require.NoError(t, f.host.Remove(t.Context(), "kv/1/32", store.RemoveOptions{}))
	f.restore(k, 1, 200, 32)
	f.restore(k, 2, 200, 0)
}

// Caches that nobody removes, as those of a worker that died at their end, make room for newer ones.
func TestFullStoreEvicts(t *testing.T) {
	f := start(t)
	k, whole := f.keeper(), f.model.NewCache()
	f.extend(whole, 1000)
	last := uint64(3 * minStoreBytes / whole.Bytes())
	for request := range last + 1 {
		e := k.Track(request, whole)
		e.Save()
		f.await(request, 1000)
	}
	f.restore(k, last, 1000, 1000)
	require.Less(t, f.stored(0), 1000)
}

func TestWithoutAStore(t *testing.T) {
	f := start(t)
	none := NewKeeper("", f.model.Config)
	defer none.Close()
	e := f.restore(none, 1, 50, 0)
	e.Save()
	e.Release(1)
	require.Empty(t, none.saves.entries)
}
