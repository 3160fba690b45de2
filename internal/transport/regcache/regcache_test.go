package regcache

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/region"
)

type noPins struct{}

func (noPins) Pin(device.Key, bool) error { return nil }
func (noPins) Unlist(device.Key)          {}

func TestKeysLastUntilAFenceOrTheirPagesGo(t *testing.T) {
	arena, table := make([]byte, 1000), region.NewTable()
	c, first := New(arena, table, noPins{}), Readers{true, 1, 1}
	use := func(from, to int, readers Readers, fence bool) device.Key {
		r := c.Hold(arena[from:to], readers)
		c.Release(r, fence)
		return r.Key
	}
	c.Commit(100, 100)
	c.Commit(500, 100)
	c.Commit(200, 100)
	require.Nil(t, c.Hold(arena[250:550], first), "it has a gap")
	require.Nil(t, c.Hold(make([]byte, 10), first), "it is not of the arena")
	runs, sparse := c.Committed(nil, arena[150:900])
	require.True(t, sparse)
	require.Equal(t, []Range{{0, 150}, {350, 450}}, runs)

	key, other := use(100, 110, first, false), use(100, 110, Readers{true, 2, 1}, false)
	require.Equal(t, key, use(250, 300, first, false))
	require.True(t, table.Valid(key))
	require.Equal(t, key, use(100, 110, first, true))
	require.False(t, table.Valid(key), "it was fenced")
	require.True(t, table.Valid(other), "it is another group's")

	key = use(100, 110, first, false)
	use(500, 510, Readers{true, 1, 2}, false)
	require.False(t, table.Valid(key), "its version is over")

	held := c.Hold(arena[100:110], first)
	c.Decommit(200, 50)
	require.False(t, table.Valid(other))
	require.True(t, table.Valid(held.Key))
	c.Release(held, false)
	require.False(t, table.Valid(held.Key))
	require.Len(t, c.Hold(arena[100:110], first).Bytes, 100)
}
