package collectives

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/wire"

	"github.com/stretchr/testify/require"
)

func TestFramedQueue(t *testing.T) {
	w := setup{place: placements["apart"], framed: true}.sim(t, 2, testSlot, 1)
	reader, owner := w.ranks[0].comm, w.ranks[1].comm
	src := bytes.Repeat([]byte{1, 2, 3}, wire.MaxPayload)
	key, err := owner.cfg.Regions.Register(device.Span{Bytes: src}, device.RemoteRead)
	require.NoError(t, err)
	q, done := reader.Current().peers[1].Remote.NewQueue(), make([]device.Completion, 2)

	// The link of the memory's owner accepts only one frame at a time.
	link := owner.Current().peers[0]
	send := link.Send
	link.Send = func(f *device.Frame) error {
		if len(w.wire[2]) > 0 {
			return device.ErrFull
		}
		return send(f)
	}
	// start posts a request, and makes the owner send the first frame of its response.
	start := func(op device.Op, offset uint64) []byte {
		dst := make([]byte, len(src)-1)
		q.Post(7, []device.Request{{Op: op, Key: key, Offset: offset, Local: dst}})
		w.deliver(0, 1)
		owner.framed.flush()
		return dst
	}
	finish := func() []device.Completion {
		for w.deliver(1, 0) {
			owner.framed.flush()
		}
		require.Empty(t, reader.framed.pending)
		require.Empty(t, owner.framed.outbox)
		return done[:q.Poll(done)]
	}

	dst, wakes := start(device.Read, 1), 0
	q.Arm(func() { wakes++ })
	require.Zero(t, wakes)
	require.Equal(t, []device.Completion{{ID: 7}}, finish())
	require.Equal(t, 1, wakes)
	require.True(t, bytes.Equal(src[1:], dst))

	start(device.Read, 2)
	require.Equal(t, []device.Completion{{ID: 7, Err: device.ErrRange}}, finish())
	start(device.Write, 0)
	require.Equal(t, []device.Completion{{ID: 7, Err: device.ErrAccess}}, finish())

	dst = start(device.Read, 0)
	require.NoError(t, q.Drain(t.Context()))
	require.Empty(t, finish())
	require.Equal(t, len(dst), bytes.Count(dst, []byte{0}), "written after Drain")

	dst = start(device.Read, 0)
	owner.cfg.Regions.Revoke(key)
	require.Equal(t, []device.Completion{{ID: 7, Err: device.ErrKey}}, finish())
	require.Equal(t, len(dst)-wire.MaxPayload, bytes.Count(dst, []byte{0}), "read after Revoke")
}

func TestFramedReadsSurviveALoss(t *testing.T) {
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
