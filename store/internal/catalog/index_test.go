package catalog

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/slab"
)

func TestIndexGrowsAndReusesRecords(t *testing.T) {
	const n = 200_000
	var x index
	x.init()
	defer x.eachSlab((*slab.Bytes).Close)
	key := func(i int) *Key {
		b := fmt.Appendf(nil, "%0150d", i)
		return &Key{Bytes: b, Hash: ledger.KeyHash(0, b)}
	}
	committed := func() (bytes int64) {
		x.eachSlab(func(s *slab.Bytes) { bytes += s.Committed() })
		return bytes
	}
	var full int64
	for i := range 2 * n {
		if i == n {
			full = committed()
		}
		if i >= n {
			id, o := x.find(0, key(i-n))
			require.EqualValues(t, i-n, o.size)
			x.freeReplica(o.replicas)
			x.freeObject(id)
		}
		id, o := x.newObject(0, key(i))
		o.state, o.size = complete, uint64(i)
		x.newReplica(id, 0)
		x.insert(id)
	}
	id, _ := x.find(0, key(n-1))
	require.Zero(t, id)
	require.Equal(t, full, committed())
	require.Less(t, full/n, int64(330))
}
