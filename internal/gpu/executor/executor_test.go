package executor

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/gpu/gputest"
)

// clearing returns an Executor that has queued the clearing of its pool memory and of a caller's.
func clearing(t *testing.T, d *gpu.Device, hold func(gpu.Stream)) (x *Executor, caller []byte) {
	x, err := New(new(Pools), d)
	require.NoError(t, err)
	block, err := x.Alloc(4)
	require.NoError(t, err)
	caller = gputest.Upload(t, d, []byte("ones"))
	hold(x.stream)
	x.Zero(block)
	x.Copy(caller, block)
	return x, caller
}

func TestNothingRunsAfterAFailedFinish(t *testing.T) {
	gputest.Simulated(t)
	x, caller := clearing(t, gputest.Fresh(t, 0), func(gpu.Stream) {})
	before, stop := gputest.Counts(), gputest.Fail(t, "cuMemsetD8Async", gputest.OutOfMemory, 0)
	x.Zero(caller)
	stop()
	require.ErrorIs(t, x.Finish(time.Minute), gpu.ErrOutOfMemory)
	require.Equal(t, make([]byte, 4), gputest.Download(t, caller), "the copy is still queued")
	x.Close()
	require.EqualValues(t, -1, gputest.Since(before).Live, "the pool is freed")
}

func TestCloseKeepsTheMemoryOfAHungStream(t *testing.T) {
	gputest.Simulated(t)
	d := gputest.Fresh(t, 0)
	var release func()
	x, _ := clearing(t, d, func(s gpu.Stream) { release = gputest.Hold(t, s) })
	require.ErrorIs(t, x.Finish(0), context.DeadlineExceeded)
	x.Close()
	release()
	require.Zero(t, gputest.Call(d, "cuCtxSynchronize"), "the queued work has used freed memory")
}
