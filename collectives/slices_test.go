package collectives

import (
	"testing"

	"github.com/serry-project/serry/internal/dtype"

	"github.com/stretchr/testify/require"
)

func TestSlices(t *testing.T) {
	const size, n = 5, 10 * testSlot
	w := settled(t, size, size)
	k := &task{kind: AllReduce, dt: dtype.BF16, op: dtype.Avg, n: n, size: size, inPlace: true}
	for _, x := range w.ranks {
		o := x.start(k.call(x.rank), true)
		require.Nil(t, o.staged)
		x.comm.Tell()
	}
	w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	require.InEpsilon(t, 2*(size-1)*n, w.sent, 0.01, "bytes on the wire")
}

// Who has given its slices and stops before it has given its share is the one that is waited for.
func TestSlicesMissTheOneWhoStops(t *testing.T) {
	w := settled(t, 3, 3)
	k := &task{kind: AllReduce, dt: dtype.I32, op: dtype.Sum, n: 2 * testSlot, size: 3}
	for _, x := range w.ranks {
		x.start(k.call(x.rank), true)
		x.comm.Tell()
	}
	for range 10 {
		for _, x := range w.ranks {
			for from := range w.ranks {
				w.deliver(from, x.rank)
			}
			x.comm.Step(x.queue[0], x.rank != 2)
		}
	}
	require.EqualValues(t, 1, w.ranks[0].queue[0].hop)
	require.Equal(t, []int{2}, w.ranks[0].comm.Missing(1, 2, 0).Slots())
}
