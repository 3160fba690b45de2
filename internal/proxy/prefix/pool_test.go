package prefix

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPool(t *testing.T) {
	engine, prompt := map[uint64][]Key{1: {10, 11}, 2: {20}}, []Key{10, 11, 20, 30}
	p := NewPool(func(hash uint64) []Key { return engine[hash] })
	store := func(hashes ...uint64) {
		for _, hash := range hashes {
			p.Apply(PoolEvent{Hash: hash, Part: 1, Stored: true})
			p.Apply(PoolEvent{Hash: hash, Part: 2, Stored: true})
		}
	}
	store(3)
	p.Complete()
	require.False(t, p.Exact(), "no key has matched an engine's block")
	store(1, 2, 2)
	require.True(t, p.Exact())
	require.Equal(t, 3, p.Match(prompt))

	engine[3] = []Key{30}
	p.Learn([]uint64{2, 3, 4})
	clear(engine)
	require.Equal(t, 4, p.Match(prompt), "the engine's event came later, and it has evicted everything since")

	p.Apply(PoolEvent{Hash: 2, Part: 1, Stored: true, Disk: true})
	p.Apply(PoolEvent{Hash: 2, Part: 1})
	p.Apply(PoolEvent{Hash: 2, Part: 9})
	require.Equal(t, 4, p.Match(prompt), "that part is still on a disk")
	p.Apply(PoolEvent{Hash: 2, Part: 1, Disk: true})
	require.Equal(t, 2, p.Match(prompt), "a block in the middle lacks a part")
	p.Apply(PoolEvent{Hash: 2, Part: 2})
	require.Equal(t, 3, p.Len())
	store(2)
	require.Equal(t, 4, p.Match(prompt), "its owner has returned")

	p.Reset()
	p.Reset()
	require.Equal(t, []any{false, 0}, []any{p.Exact(), p.Match(prompt)})
	store(1, 3)
	p.Apply(PoolEvent{Hash: 2, Part: 1, Stored: true})
	p.Complete()
	require.Equal(t, []any{true, 2, 3}, []any{p.Exact(), p.Match(prompt), p.Len()}, "the tokens and parts of a block are remembered across a gap")
}
