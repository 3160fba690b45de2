package kernels

import (
	"math/rand/v2"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

func at[T any](p *T) uint64 { return uint64(uintptr(unsafe.Pointer(p))) }

// pinned returns zeroed memory that the host and the kernels can both use.
func pinned[T any](t *testing.T, d *gpu.Device, n uint32) []T {
	b, err := d.Pinned(int(unsafe.Sizeof(*new(T))) * int(n))
	require.NoError(t, err)
	t.Cleanup(func() { d.FreePinned(b) })
	clear(b)
	return unsafe.Slice((*T)(unsafe.Pointer(&b[0])), n)
}

// laneRank stands for a process whose host does nothing but grant sessions. Its experts change nothing.
type laneRank struct {
	kernels           *Lanes
	lane              Lane
	dispatch, combine Step

	mailbox               *Mailbox
	pages                 []Page
	x, sums               []uint16
	ids                   []int64
	outcome, active, mask []uint32
}

// newLaneRank returns a rank whose tokens have one value and the weight 1, and go to expert 0.
func newLaneRank(t *testing.T, rank uint32, s Step, value float32) *laneRank {
	d := gputest.Open(t, 0)
	kernels, err := NewLanes(gputest.NewStream(t, d).NewBatch(), 1)
	require.NoError(t, err)
	choices, rows, part := s.Tokens*s.TopK, s.LocalExperts*s.Ranks*s.MaxTokens, 2*s.MaxTokens*s.TopK*s.Hidden
	r := &laneRank{
		kernels: kernels, mailbox: &pinned[Mailbox](t, d, 1)[0], pages: pinned[Page](t, d, 2), ids: pinned[int64](t, d, choices),
		x: pinned[uint16](t, d, s.Tokens*s.Hidden), sums: pinned[uint16](t, d, s.Tokens*s.Hidden),
		outcome: pinned[uint32](t, d, 1+s.Tokens+choices), active: pinned[uint32](t, d, s.Ranks), mask: pinned[uint32](t, d, s.Ranks),
	}
	alloc := func(n uint32) uint64 { return gpu.Address(gputest.Alloc(t, d, int(n))) }
	box, weights := alloc(LaneTableBytes+(s.Ranks+1)*part), pinned[float32](t, d, choices)
	kernels.batch.Zero(gpu.Bytes(box, LaneTableBytes))
	r.lane = Lane{Outbox: box, Sibling: box, Mailbox: at(r.mailbox), PartBytes: uint64(part), Rank: rank}
	fill(r.x, dtype.ToBF16(value))
	fill(weights, 1)
	fill(r.active, 1)
	s.IDs, s.IDColumns, s.Weights, s.Outcome, s.Active = at(&r.ids[0]), s.TopK, at(&weights[0]), at(&r.outcome[0]), at(&r.active[0])
	s.Counts, s.Sources, s.Ranges = alloc(4*s.LocalExperts), alloc(4*rows), alloc(8*s.LocalExperts*s.Ranks)
	s.X, s.Out, s.Scales = at(&r.x[0]), alloc(2*rows*s.Hidden), alloc(rows*s.Hidden/32+1)
	r.dispatch, r.combine = s, s
	r.combine.X, r.combine.Out = s.Out, at(&r.sums[0])
	return r
}

func fill[T any](s []T, v T) {
	for i := range s {
		s[i] = v
	}
}

// grant gives the next dispatch of the members a new session.
func grant(tag uint64, members ...*laneRank) {
	for _, r := range members {
		page := &r.pages[tag-1]
		page.Tag, page.Members = tag, 1<<len(members)-1
		page.Set.Store(page.Members)
		page.Timeout.Store(int64(time.Minute))
		for i, peer := range members {
			page.Outbox[i], page.Seal[i] = peer.lane.Outbox, tag
		}
		r.mailbox.Page.Store(at(page))
		r.mailbox.Granted.Add(1)
		r.kernels.Command(r.lane, Renew, 0)
	}
}

// runPhases runs the same phases on some ranks, and then queries their masks.
func runPhases(t *testing.T, members []*laneRank, phases ...Phase) {
	for _, r := range members {
		for _, phase := range phases {
			step := &r.combine
			if phase.Dispatches() {
				step = &r.dispatch
			}
			r.kernels.Run(r.lane, phase, step)
		}
		r.kernels.Mask(r.lane, at(&r.mask[0]), len(r.mask))
		require.NoError(t, r.kernels.batch.Submit())
	}
	for _, r := range members {
		require.NoError(t, r.kernels.batch.Stream().Synchronize(t.Context()))
	}
}

type laneResult struct {
	sum          float32
	contributors uint32
	active, mask [2]uint32
	problem      Problem
}

func (r *laneRank) finish(t *testing.T, phases ...Phase) laneResult {
	runPhases(t, []*laneRank{r}, phases...)
	return laneResult{dtype.FromBF16(r.sums[0]), r.outcome[0], [2]uint32(r.active), [2]uint32(r.mask), Problem(r.mailbox.Problem.Load())}
}

var oneToken = Step{Ranks: 2, Tokens: 1, MaxTokens: 1, TopK: 1, LocalExperts: 1, Hidden: 8}

func whole(sum float32) laneResult {
	return laneResult{sum: sum, contributors: 3, active: [2]uint32{1, 1}}
}

// runUpToSum runs a step in a new session, without its last launch.
func runUpToSum(t *testing.T, tag uint64, members ...*laneRank) {
	grant(tag, members...)
	runPhases(t, members, WholeDispatch, Combine)
}

// stall returns a rank that has finished a step, and one that has sealed its combine.
func stall(t *testing.T) (survivor, stalled *laneRank) {
	t.Setenv("SERRY_TEST_CUDA_RACES", "1")
	survivor, stalled = newLaneRank(t, 0, oneToken, 1), newLaneRank(t, 1, oneToken, 2)
	runUpToSum(t, 1, survivor, stalled)
	require.Equal(t, whole(1), survivor.finish(t, Sum))
	return survivor, stalled
}

func TestARankThatStallsBeforeItsSum(t *testing.T) {
	out := laneResult{mask: [2]uint32{1, 1}, problem: Dropped}
	t.Run("gets its sum after its peer has gone on", func(t *testing.T) {
		survivor, stalled := stall(t)
		runUpToSum(t, 2, survivor)
		require.Equal(t, whole(2), stalled.finish(t, Sum))
	})
	t.Run("goes out after its replacement has run", func(t *testing.T) {
		survivor, stalled := stall(t)
		replacement := newLaneRank(t, 1, oneToken, 3)
		runUpToSum(t, 2, survivor, replacement)
		require.Equal(t, out, stalled.finish(t, Sum))
		require.Equal(t, whole(1), survivor.finish(t, Sum))
		require.Equal(t, whole(3), replacement.finish(t, Sum))
	})
	t.Run("cannot seal again after its peer has closed its seal", func(t *testing.T) {
		survivor, stalled := stall(t)
		survivor.pages[0].Lost.Store(2)
		alone := laneResult{sum: 1, contributors: 1, active: [2]uint32{1, 0}, mask: [2]uint32{0, 1}}
		require.Equal(t, alone, survivor.finish(t, WholeDispatch, WholeCombine))
		require.Equal(t, whole(2), stalled.finish(t, Sum))
		require.Equal(t, out, stalled.finish(t, WholeDispatch, WholeCombine))
	})
}

func TestAPredecessorsFlagOnlyDelaysAStep(t *testing.T) {
	survivor, stalled := stall(t)
	require.Equal(t, whole(2), stalled.finish(t, Sum))
	replacement := newLaneRank(t, 1, oneToken, 3)
	runUpToSum(t, 2, survivor, replacement)
	members := []*laneRank{survivor, replacement}
	runPhases(t, members, Sum, Dispatch)
	runPhases(t, []*laneRank{stalled}, Dispatch)
	runPhases(t, members, Receive, WholeCombine)
	require.Equal(t, whole(1), survivor.finish(t))
	require.Equal(t, whole(3), replacement.finish(t))
}

func TestALostRankCountsForWhatItHasSealed(t *testing.T) {
	survivor, stalled := stall(t)
	stalled.finish(t, Sum)
	survivor.ids[0] = 1
	survivor.pages[0].Lost.Store(2)
	runPhases(t, []*laneRank{stalled, survivor}, Dispatch)
	stalled.finish(t, Receive, Combine)
	survivor.finish(t, Receive)
	survivor.kernels.batch.Zero(gpu.Bytes(survivor.lane.Outbox, 256)) // the rank has died before it pushed its flags
	require.Equal(t, whole(1), survivor.finish(t, WholeCombine))
}

func TestSumsMayOverwriteTheResultsAndNeedNoAlignment(t *testing.T) {
	t.Setenv("SERRY_TEST_CUDA_RACES", "1")
	r := newLaneRank(t, 0, Step{Ranks: 1, Tokens: 2, MaxTokens: 2, TopK: 1, LocalExperts: 2, Hidden: 8}, 1)
	r.ids[0], r.x[0], r.combine.Out = 1, dtype.ToBF16(2), r.combine.X+2
	grant(1, r)
	runPhases(t, []*laneRank{r}, WholeDispatch, WholeCombine)
	sums := gputest.Download(t, gpu.Bytes(r.combine.Out, 32))
	require.Equal(t, []byte{0, 0x40, 0x80, 0x3f}, append(sums[:2], sums[16:18]...))
}

// The driver faults at a race. Each step runs once with the leader's decision, in a new session, and once on flags.
func TestNoTwoThreadsOfAKernelConflict(t *testing.T) {
	long.Slow(t)
	gputest.Simulated(t)
	t.Setenv("SERRY_TEST_CUDA_RACES", "1")
	for _, s := range []Step{
		{Ranks: 8, Tokens: 16, MaxTokens: 16, TopK: 8, LocalExperts: 32, Hidden: 2304},
		{Ranks: 3, Tokens: 40, MaxTokens: 64, TopK: 9, LocalExperts: 40, Hidden: 2560, FP8: Exponents, ColumnMajor: 1},
		{Ranks: 1, Tokens: 3, MaxTokens: 4, TopK: 8, LocalExperts: 256, Hidden: 7168, FP8: AnyScales},
	} {
		var members []*laneRank
		for rank := range s.Ranks {
			r := newLaneRank(t, rank, s, float32(rank+1))
			r.kernels.processors = 132
			for i := range r.ids {
				r.ids[i] = rand.Int64N(int64(s.Ranks * s.LocalExperts))
			}
			members = append(members, r)
		}
		grant(1, members...)
		runPhases(t, members, WholeDispatch, WholeCombine, WholeDispatch, WholeCombine, Dispatch, Receive, Combine, Sum)
		for rank, r := range members {
			require.Equal(t, uint32(1<<s.Ranks-1), r.outcome[0])
			for _, sum := range r.sums {
				require.True(t, s.FP8 != NoFP8 || dtype.FromBF16(sum) == float32(rank+1)*float32(s.TopK))
			}
		}
	}
}

func TestWaitingBlocksLeaveHalfOfTheProcessorsAlone(t *testing.T) {
	for phase := Dispatch; phase <= WholeCombine; phase++ {
		p := laneParams{Step: Step{Ranks: 8, Tokens: 2048, MaxTokens: 2048, TopK: 8, LocalExperts: 32, Hidden: 7168}}
		p.layOut(phase, 132)
		require.LessOrEqual(t, p.receivers+1, uint32(132/2))
	}
}
