package kernels

import (
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

// laneMemory is that of a rank with one token, which it sends to the expert of rank 0.
type laneMemory struct {
	outbox          [LaneTableBytes + 3*16]byte
	x, sum          [8]uint16
	rows            [2][8]uint16
	mailbox         Mailbox
	pages           [2]Page
	id              int64
	ranges          [2]int64
	weight          float32
	count           int32
	sources, active [2]int32
	mask            [2]int32
	outcome         [3]uint32
}

func at[T any](p *T) uint64 { return uint64(uintptr(unsafe.Pointer(p))) }

// laneRank is a process whose host does nothing but grant sessions.
type laneRank struct {
	*laneMemory
	kernels *Lanes
	lane    Lane
}

func newLaneRank(t *testing.T, device int, rank uint32, value float32) *laneRank {
	d := gputest.Open(t, device)
	kernels, err := NewLanes(gputest.NewStream(t, d).NewBatch())
	require.NoError(t, err)
	pinned, err := d.Pinned(int(unsafe.Sizeof(laneMemory{})))
	require.NoError(t, err)
	t.Cleanup(func() { d.FreePinned(pinned) })
	clear(pinned)
	m, box := (*laneMemory)(unsafe.Pointer(&pinned[0])), gpu.Address(pinned)
	m.x[0], m.weight, m.active = dtype.ToBF16(value), 1, [2]int32{1, 1}
	return &laneRank{m, kernels, Lane{Outbox: box, Sibling: box, Mailbox: at(&m.mailbox), PartBytes: 16, Rank: rank}}
}

// runUpToSum runs a step in a new session, without its last two kernels.
func runUpToSum(t *testing.T, tag uint64, members ...*laneRank) {
	for _, r := range members {
		page := &r.pages[tag-1]
		page.Tag, page.Members = tag, 1<<len(members)-1
		page.Set.Store(page.Members)
		page.Control.Store(FirstView)
		page.Timeout.Store(int64(time.Minute))
		for i, peer := range members {
			page.Outbox[i] = peer.lane.Outbox
			page.Last[i].Store(Forever)
		}
		r.mailbox.Page.Store(at(page))
		r.mailbox.Granted.Add(1)
		k, step := r.kernels, &Step{
			X: at(&r.x), IDs: at(&r.id), Weights: at(&r.weight), Out: at(&r.rows), Counts: at(&r.count),
			Sources: at(&r.sources), Ranges: at(&r.ranges), Outcome: at(&r.outcome), Active: at(&r.active),
			Ranks: 2, Tokens: 1, MaxTokens: 1, TopK: 1, IDColumns: 1, LocalExperts: 1, Hidden: 8,
		}
		k.Command(r.lane, Renew, 0)
		k.Run(r.lane, Dispatch, step)
		k.Run(r.lane, Receive, step)
		step.X, step.Out = step.Out, at(&r.sum)
		k.Run(r.lane, Combine, step)
		k.params.phase = uint32(Sum)
		k.thread(k.gate)
		require.NoError(t, k.batch.Submit())
	}
	for _, r := range members {
		require.NoError(t, r.kernels.batch.Stream().Synchronize(t.Context()))
	}
}

type laneResult struct {
	sum          float32
	contributors uint32
	active, mask [2]int32
	problem      Problem
}

func (r *laneRank) finish(t *testing.T) laneResult {
	k := r.kernels
	k.warps(k.sum, 1)
	k.thread(k.check)
	k.Mask(r.lane, at(&r.mask), 2)
	require.NoError(t, k.batch.Submit())
	require.NoError(t, k.batch.Stream().Synchronize(t.Context()))
	return laneResult{dtype.FromBF16(r.sum[0]), r.outcome[0], r.active, r.mask, Problem(r.mailbox.Problem.Load())}
}

func TestARankThatStallsBeforeItsSum(t *testing.T) {
	gputest.Simulated(t)
	whole := func(sum float32) laneResult { return laneResult{sum: sum, contributors: 3, active: [2]int32{1, 1}} }
	stall := func(t *testing.T) (survivor, stalled *laneRank) {
		survivor, stalled = newLaneRank(t, 0, 0, 1), newLaneRank(t, 1, 1, 2)
		runUpToSum(t, 1, survivor, stalled)
		require.Equal(t, whole(1), survivor.finish(t))
		return survivor, stalled
	}
	t.Run("gets its sum after its peer has gone on", func(t *testing.T) {
		survivor, stalled := stall(t)
		runUpToSum(t, 2, survivor)
		require.Equal(t, whole(2), stalled.finish(t))
	})
	t.Run("goes out after its replacement has run", func(t *testing.T) {
		survivor, stalled := stall(t)
		replacement := newLaneRank(t, 2, 1, 3)
		runUpToSum(t, 2, survivor, replacement)
		require.Equal(t, laneResult{mask: [2]int32{1, 1}, problem: Dropped}, stalled.finish(t))
		require.Equal(t, whole(1), survivor.finish(t))
		require.Equal(t, whole(3), replacement.finish(t))
	})
}
