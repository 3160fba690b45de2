package executor

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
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
	before, stop := gputest.Counts(), gputest.Fail(t, "cuMemsetD8Async", gputest.OutOfMemory, 1)
	x.Zero(caller)
	require.ErrorIs(t, x.Finish(time.Minute), gpu.ErrOutOfMemory)
	stop()
	require.Equal(t, make([]byte, 4), gputest.Download(t, caller), "the copy is still queued")
	x.Close()
	require.EqualValues(t, -1, gputest.Since(before).Live, "the pool is freed")
}

func TestCloseKeepsTheMemoryOfAHungStream(t *testing.T) {
	gputest.Use(t)
	d := gputest.Fresh(t, 0)
	var release func()
	x, _ := clearing(t, d, func(s gpu.Stream) { release = gputest.Hold(t, s) })
	require.ErrorIs(t, x.Finish(0), context.DeadlineExceeded)
	x.Close()
	release()
	require.Zero(t, gputest.Call(d, "cuCtxSynchronize"), "the queued work has used freed memory")
}

func TestAPhaseEntersTheContextOnce(t *testing.T) {
	gputest.Simulated(t)
	x, caller := clearing(t, gputest.Fresh(t, 0), func(gpu.Stream) {})
	defer x.Close()
	before := gputest.CallCounts()
	x.Copy(caller[:1], caller[1:2])
	require.NoError(t, x.Finish(time.Minute))
	const entry, fill, copies, record, polls = 4, 1, 2, 1, 2
	require.Equal(t, gputest.Calls{All: entry + fill + copies + record + polls, Polls: polls, Waits: 1, Copies: copies}, gputest.CallsSince(before))
}

func TestExecutorsShareAStream(t *testing.T) {
	d := gputest.Open(t, 0)
	a, err := New(new(Pools), d)
	require.NoError(t, err)
	defer a.Close()
	b, err := New(new(Pools), d)
	require.NoError(t, err)
	defer b.Close()
	require.Equal(t, a.stream.Handle(), b.stream.Handle())
}

func TestARefusedStreamIsNoFailure(t *testing.T) {
	d := gputest.Open(t, 0)
	x, err := New(new(Pools), d)
	require.NoError(t, err)
	defer x.Close()
	s, b := gputest.NewStream(t, d), gputest.Upload(t, d, []byte("old"))
	clearOn := func(stream uintptr) error {
		x.Follow(stream)
		x.Zero(b[:1])
		return x.Finish(time.Minute)
	}
	gputest.Capture(t, s, func() { require.ErrorIs(t, clearOn(s.Handle()), gpu.ErrCapture) })
	require.ErrorContains(t, clearOn(2), "cudaStreamPerThread")
	require.Equal(t, []byte("old"), gputest.Download(t, b))
	require.NoError(t, s.Copy(b, gputest.Upload(t, d, []byte("new"))))
	require.NoError(t, clearOn(s.Handle()))
	require.Equal(t, []byte("\x00ew"), gputest.Download(t, b))
}

// Detached work may run much later, so its block must not be reused until work behind it on the same stream has finished.
func TestGPUDetachedWorkKeepsItsBlock(t *testing.T) {
	d := gputest.Open(t, 0)
	x, err := New(new(Pools), d)
	require.NoError(t, err)
	defer x.Close()
	slow, other, caller := gputest.NewStream(t, d), gputest.NewStream(t, d), gputest.Upload(t, d, []byte("ones"))
	block, err := x.Alloc(4)
	require.NoError(t, err)
	isFree := func() bool {
		b, err := x.Alloc(4)
		require.NoError(t, err)
		defer x.Free(b)
		return gpu.Address(b) == gpu.Address(block)
	}
	release := gputest.Hold(t, slow)
	defer release()
	x.Follow(slow.Handle())
	x.Zero(block)
	x.Copy(caller, block)
	running, err := x.Detach(time.Minute)
	require.NoError(t, err)
	require.True(t, running)
	x.FreeBehind(block, slow.Handle())

	x.Follow(other.Handle())
	require.NoError(t, x.Finish(time.Minute))
	require.False(t, isFree(), "another stream has finished")
	x.Follow(slow.Handle())
	_, err = x.Detach(time.Minute)
	require.NoError(t, err)
	require.False(t, isFree(), "nothing has waited for the stream")
	release()
	x.Follow(slow.Handle())
	require.NoError(t, x.Finish(time.Minute))
	require.True(t, isFree())
	require.Equal(t, make([]byte, 4), gputest.Download(t, caller))
}

func TestReservationsAddUpAndEndWithTheirOwners(t *testing.T) {
	gputest.Simulated(t)
	const n = 4 << 20
	var pools Pools
	d := gputest.Fresh(t, 0)
	before := gputest.Counts()
	reserve := func() func() {
		release, err := pools.Reserve(d, n)
		require.NoError(t, err)
		return release
	}
	first, second := reserve(), reserve()
	first()
	third := reserve()
	require.Equal(t, 2*n, pools.byDevice[d].blocks.Size(), "the third takes the place of the first")
	_, err := pools.Reserve(d, 1<<45)
	require.ErrorIs(t, err, gpu.ErrOutOfMemory)
	second()
	third()
	require.Zero(t, gputest.Since(before).Live)
}
