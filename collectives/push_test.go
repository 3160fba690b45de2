package collectives

import (
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

const testPiece = 128

func pushing(t *testing.T, id plan.ID, size int) *sim {
	w := setup{place: placements["apart"], plan: id, inline: testPiece, pushes: true}.sim(t, size, testSlot, 1)
	for _, x := range w.ranks {
		x.comm.cfg.Retain = -1
	}
	return w
}

func TestWithoutRDMANothingIsRead(t *testing.T) {
	for kind, id := range map[Kind]plan.ID{AllReduce: plan.Slices, AllGather: plan.Slices, Broadcast: plan.Binomial, AllToAll: plan.Pairwise} {
		w, k := pushing(t, id, 3), &task{kind: kind, dt: dtype.I32, op: dtype.Sum, n: 4 * testSlot, size: 3}
		for _, x := range w.ranks {
			x.comm.cfg.Regions = nil // any attempt to register memory now panics
		}
		w.all(k, true, func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	}
}

// lanesOfTwo is the number of waves under way between two ranks.
const lanesOfTwo = 4

// borrower is a link that counts the payloads that it has been lent and has not returned.
type borrower struct{ borrowed int }

func (b *borrower) Return(*device.Loan) { b.borrowed = 0 }
func (b *borrower) Pending() bool       { return false }

func TestEndTakesPushedMemoryBack(t *testing.T) {
	w, k := pushing(t, plan.Slices, 2), &task{kind: AllGather, dt: dtype.I32, n: testSlot, size: 2}
	x, link := w.ranks[0], new(borrower)
	x.comm.Current().peers[1].Send = func(f *device.Frame) error {
		require.GreaterOrEqual(t, offsetIn(x.queue[0].In, f.Payload), 0, "it is sent from the caller's memory")
		f.Loan.Borrow(link)
		link.borrowed++
		return nil
	}
	o := x.start(k.call(0), true)
	require.Equal(t, Progress, x.comm.Step(o, true))
	require.Equal(t, lanesOfTwo, link.borrowed)
	o.End()
	require.Zero(t, link.borrowed)
}

func TestALateReceiverBuffersLittle(t *testing.T) {
	w, k := pushing(t, plan.Slices, 2), &task{kind: Broadcast, dt: dtype.I32, n: 100 * testPiece, size: 2}
	w.ranks[0].start(k.call(0), true)
	for range 100 {
		w.turn()
	}
	require.Len(t, w.ranks[1].comm.inbox.messages, 2*paceWaves+lanesOfTwo-1)
	require.Equal(t, []int{1}, w.ranks[0].comm.Missing(1, 1, 0).Slots())
	w.ranks[1].start(k.call(1), true)
	w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
}

func TestInPlaceSavesPieceByPiece(t *testing.T) {
	for _, id := range []plan.ID{plan.Slices, plan.Doubling} {
		w, k := pushing(t, id, 3), &task{kind: AllReduce, dt: dtype.I32, op: dtype.Sum, n: 16 * testSlot, size: 3, inPlace: true}
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		for range 6 {
			w.turn()
		}
		o, saved := w.ranks[0].queue[0], 0
		for _, s := range o.undo.saved {
			saved += s.end - s.off
		}
		require.NotEqual(t, k.call(0).In, o.Out, "some results are in place")
		require.Less(t, saved, k.n/2)
		w.kill(2)
		w.run(func(x *simRank, o *Op) {
			require.NoError(t, k.verify(x, o))
			require.Equal(t, 2, o.Ver.N)
		})
	}
}
