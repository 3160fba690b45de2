package pg

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/rendezvous"
)

// allReduceCalls returns the number of CUDA driver calls that all ranks together make for one in-place all_reduce.
func allReduceCalls(t *testing.T, ws []*World, rs []*gpuRank, dt dtype.DType, bytes int) gputest.Calls {
	before := gputest.CallCounts()
	all(t, ws, func(w *World) error {
		r := rs[w.Rank()]
		x := Buffer{dt, r.memory[:bytes]}
		_, err := w.AllReduce(r.ctx, x, x, Sum)
		return err
	})
	return gputest.CallsSince(before)
}

func TestGPUSmallAllReduceWaitsThreeTimes(t *testing.T) {
	gputest.Simulated(t)
	const ranks, size = 8, 16 << 10
	ws, rs := gpuWorlds(t, ranks, size, Config{}, gputest.Open)
	allReduceCalls(t, ws, rs, dtype.BF16, size) // the first call maps the peers' memory, and is not counted
	calls := allReduceCalls(t, ws, rs, dtype.BF16, size)
	require.LessOrEqual(t, calls.Waits, int64(3*ranks), "%+v", calls)
	require.EqualValues(t, ranks*ranks, calls.Copies, "one into the pool, and one from each peer")
}

func TestGPULossKeepsTheMappingsOfSurvivors(t *testing.T) {
	gputest.Simulated(t)
	const ranks = 4
	ws, rs := gpuWorlds(t, ranks, 1<<20, Config{}, gputest.Open)
	all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], ranks) })
	before := gputest.CallCounts()
	require.NoError(t, ws[ranks-1].Close())
	for range 2 {
		all(t, ws[:ranks-1], func(w *World) error { return sumOfOnes(rs[w.Rank()], ranks-1) })
	}
	require.Zero(t, gputest.CallsSince(before).Imports)
}

// Revoking any key closes the connections through which it was read. Peers then cannot validate their other copies from that rank, and must
// read them again.
func TestGPUReadsOutlastTheRevocationOfAnotherKey(t *testing.T) {
	ws, rs := gpuWorlds(t, 2, 4<<20, Config{}, gputest.Open)
	chunk, err := rs[0].device.Create(1)
	require.NoError(t, err)
	defer chunk.Close()
	peer, _ := ws[1].comm.Member(0)
	all(t, ws, func(w *World) error { return sumOfOnes(rs[w.Rank()], 2) })
	for range 10 {
		key, err := ws[0].proc.regions().Register(device.Span{Bytes: chunk.Bytes}, device.RemoteRead)
		require.NoError(t, err)
		q, done := peer.Remote.NewQueue(), make([]device.Completion, 1)
		q.Post(0, []device.Request{{Key: key, Local: rs[1].memory[1<<20:][:8]}})
		require.Eventually(t, func() bool { return q.Poll(done) == 1 }, time.Minute, time.Millisecond)
		require.NoError(t, done[0].Err)
		all(t, ws, func(w *World) error {
			for i := range 4 {
				if i == 1 && w.Rank() == 0 {
					go w.proc.regions().Revoke(key)
				}
				if err := sumOfOnes(rs[w.Rank()], 2); err != nil {
					return err
				}
			}
			return nil
		})
		ws[0].proc.regions().Revoke(key)
	}
}

func TestGPUTwoLevels(t *testing.T) {
	gputest.Use(t)
	hosts := []int{0, 0, 0, 1, 1} // the ranks of the second host do not form one subtree
	ctx, store, dirs := within(t, 3*time.Minute), rendezvous.NewMem(), []string{t.TempDir(), t.TempDir()}
	ws, rs := make([]*World, len(hosts)), make([]*gpuRank, len(hosts))
	var joining errgroup.Group
	for rank, host := range hosts {
		d := gputest.Open(t, rank)
		r := &gpuRank{device: d, stream: gputest.NewStream(t, d), memory: gputest.Alloc(t, d, 4<<20)}
		rs[rank], r.ctx = r, gpu.WithStream(ctx, r.stream.Handle())
		e, err := endpoint.Open(ctx, endpoint.Config{SocketDir: dirs[host]})
		require.NoError(t, err)
		t.Cleanup(func() {
			if r.World != nil {
				_ = r.Close()
			}
			_ = e.Close()
		})
		joining.Go(func() (err error) {
			opts := Options{Mode: Continue, Plan: plan.TwoLevel, SlotBytes: 8 << 10}
			r.World, err = Join(ctx, Config{Rank: rank, Size: len(hosts), Store: store, Endpoint: e, Options: opts})
			ws[rank] = r.World
			return err
		})
	}
	require.NoError(t, joining.Wait())
	everyOperation(t, ws, rs, 4, 3, 2500)
	all(t, ws, func(w *World) error {
		r := rs[w.Rank()]
		x := r.produce(bytes.Repeat([]byte{byte(w.Rank())}, 100_001))
		if res, err := w.AllReduce(r.ctx, U8(x), U8(x), Sum); err != nil || res.Plan != plan.TwoLevel {
			return fmt.Errorf("by %v: %w", res.Plan, err)
		}
		return gpuHolds(x, bytes.Repeat([]byte{10}, len(x)))
	})
}
