package collectives

import (
	"testing"

	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

func TestBroadcastIsReadBeforeAllRanksArrive(t *testing.T) {
	for _, n := range []int{testSlot, 3 * testSlot} {
		w := settled(t, 1, 3)
		k := &task{kind: Broadcast, dt: dtype.I32, n: n, size: 3}
		w.startAll(k)
		w.ranks[0].step()
		done, _ := w.ranks[1].step()
		require.Nil(t, done)
		require.Equal(t, k.call(0).In[:testSlot], w.ranks[1].queue[0].Out[:testSlot])
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	}
}
