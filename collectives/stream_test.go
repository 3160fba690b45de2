package collectives

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

func TestStreamsSurviveALoss(t *testing.T) {
	for _, id := range []plan.ID{plan.OneShot, plan.Slices} {
		for turns := range 3 {
			w := setup{place: placements["apart"], plan: id, inline: 100, framed: true}.sim(t, 3, testSlot, 1)
			w.rnd = rand.New(rand.NewPCG(uint64(turns), 1))
			k := &task{kind: AllGather, dt: dtype.I32, n: testSlot, size: 3}
			for _, x := range w.ranks {
				x.start(k.call(x.rank), true)
			}
			for range turns {
				w.turn()
			}
			w.kill(1)
			w.run(func(x *simRank, o *Op) {
				require.NoError(t, k.verify(x, o))
				require.Equal(t, 2, o.Ver.N)
			})
		}
	}
}

func TestALateReceiverBuffersOnlyTheWindow(t *testing.T) {
	w, k := pushing(t, plan.OneShot, 2), &task{kind: AllToAll, dt: dtype.I32, n: 100 * testPiece, size: 2}
	w.ranks[0].start(k.call(0), true)
	for range 100 {
		w.turn()
	}
	s := w.ranks[1].comm.inbox.streams[inKey{0, 1, 1, 0}]
	require.Equal(t, windowFrames*testPiece, s.have)
	require.Len(t, s.early, s.have)
	require.Equal(t, []int{1}, w.ranks[0].comm.Missing(1, 1, 0).Slots())
	w.ranks[1].start(k.call(1), true)
	w.run(func(x *simRank, o *Op) {
		require.NoError(t, k.verify(x, o))
		require.Empty(t, x.comm.inbox.streams)
	})
	require.Empty(t, w.reads)
}

func TestEndStopsAStream(t *testing.T) {
	w, k := pushing(t, plan.OneShot, 2), &task{kind: AllToAll, dt: dtype.I32, n: 100 * testPiece, size: 2}
	for _, x := range w.ranks {
		x.start(k.call(x.rank), true)
	}
	for range 3 {
		w.turn()
	}
	x := w.ranks[0]
	landing, out := &x.comm.Current().peers[1].streams, x.queue[0].Out
	require.True(t, landing.Posted(), "the next frame would be written straight into the output")
	x.queue[0].End()
	x.queue = nil
	require.False(t, landing.Posted())
	clear(out)
	for range 10 {
		w.turn()
	}
	require.Equal(t, make([]byte, len(out)), out)
}

// Both ranks wait for a credit, so each must send one although it cannot use the stream.
func TestStreamOfAWrongLength(t *testing.T) {
	w := pushing(t, plan.OneShot, 2)
	for _, x := range w.ranks {
		x.start((&task{kind: AllToAll, dt: dtype.I32, n: 50 * testPiece << x.rank, size: 2}).call(x.rank), true)
	}
	require.ErrorContains(t, w.stand(0, 1), "length: rank")
}

// A block that is attached without a list of ranges can be read anywhere, also in a group without one-sided access.
func TestAttachmentWithoutRegions(t *testing.T) {
	w := setup{place: placements["apart"], inline: testPiece, framed: true}.sim(t, 2, testSlot, 1)
	var blocks, got [2][]byte
	for r, x := range w.ranks {
		mem := x.comm.Blocks()
		blocks[r], got[r] = (&task{dt: dtype.I32}).data(r, 0, 100*testPiece), make([]byte, 200)
		x.start(&Call{Kind: Exchange, InParts: []int{16, 16}, Take: func([][]byte) error { return nil }, Fill: func(int, []byte) {
			mem.Attach(blocks[r])
			mem.OnAttached(func([][]byte) {
				mem.Read(1-r, 9000, got[r][:100])
				mem.Read(1-r, 5, got[r][100:])
			})
		}}, true)
	}
	w.run(func(x *simRank, _ *Op) {
		require.Equal(t, slices.Concat(blocks[1-x.rank][9000:9100], blocks[1-x.rank][5:105]), got[x.rank])
	})
}

// FuzzStream passes arbitrary bytes to a rank in place of the description of a stream, and of the rest of a part's frame.
func FuzzStream(f *testing.F) {
	f.Add(uint8(0), uint8(flagStream), streamShape{400, 400, 400}.append(nil))
	f.Add(uint8(3), uint8(flagStream|flagAttached|flagListed), extent{length: 9}.append(streamShape{800, 400, 100}.append(nil)))
	f.Add(uint8(4), uint8(flagStream), streamShape{maxPart, 1, maxPart}.append(nil))
	f.Fuzz(func(t *testing.T, kind, flags uint8, rest []byte) {
		w := pushing(t, plan.OneShot, 2)
		k := &task{kind: kinds[int(kind)%len(kinds)], dt: dtype.I32, op: dtype.Sum, n: 400, size: 2}
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		for range 6 {
			for _, x := range w.ranks {
				for i := range w.wire[1] {
					if f := &w.wire[1][i]; f.Flags == flagStream {
						f.Flags, f.Payload = flags, append(f.Payload[:callBytes], rest...)
						f.Payload[3] |= kind & wholeBit
					}
				}
				for w.deliver(1-x.rank, x.rank) {
				}
				if len(x.queue) > 0 && x.comm.Step(x.queue[0], true) == Done {
					x.queue = nil
				}
			}
		}
	})
}
