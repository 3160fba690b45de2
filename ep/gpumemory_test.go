package ep

import (
	"bytes"
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/pg"
)

// busyAllocator is like torch's: the caller's stream has yet to write to each block that it returns.
type busyAllocator struct {
	caller     *callerGPU
	lent, held int
	full       bool
}

func (a *busyAllocator) Alloc(_ *gpu.Device, n int, stream uintptr) []byte {
	if a.full || stream != a.caller.stream.Handle() {
		return nil
	}
	a.lent, a.held = a.lent+1, a.held+1
	return a.caller.tensor(bytes.Repeat([]byte{0xff}, n))
}

func (a *busyAllocator) Free([]byte) { a.held-- }

func TestGPUStepBorrowsWhatPeersDoNotRead(t *testing.T) {
	gputest.Simulated(t)
	cfg := small(t, 2, 1, Fail)
	onGPUs(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		c := gpuOf(buf)
		a := &busyAllocator{caller: c}
		ctx = gpu.WithAllocator(ctx, a)
		step := func(tokens int) error {
			b := randomBatch(15, uint64(w.Rank()), 0, &cfg, tokens)
			in, out := batchOf(buf, b), outputOf(&cfg, b)
			rep, err := StepBatch(c.move(ctx, &in, out), buf, in, func(h Handle, y Tensor) error {
				must(0, c.stream.Synchronize(ctx)) // runs the allocator's writes, unless the step has waited for them
				return runExperts(buf, h, y)
			}, out)
			require.Zero(t, a.held)
			if err != nil {
				return err
			}
			return checkOutput(buf, b, out, rep.Active, rep.Active)
		}
		require.NoError(t, step(9))
		require.NoError(t, step(9))
		require.Equal(t, 2, a.lent, "the received rows of each step")

		a.full = w.Rank() == 1
		if err := step(9); a.full {
			require.ErrorIs(t, err, gpu.ErrOutOfMemory)
		} else {
			require.ErrorContains(t, err, "rank 1 failed the step: out of memory")
		}
		a.full = false
		return step(9)
	})
}

func TestGPURoomForCopiesDoesNotGrowThePool(t *testing.T) {
	gputest.Simulated(t)
	onGPUs(t, 1, pg.Config{}, small(t, 1, 1, Fail), func(_ context.Context, _ *pg.World, buf *Buffer) error {
		a := &busyAllocator{caller: gpuOf(buf)}
		g := gpuRows{exec: must(buf.mem.gpus().executor(buf.mem.dispatch.Pools(), nil, 0)), allocator: a, stream: a.caller.stream.Handle()}
		var m rowMemory
		defer m.put()
		n := 1 << 10
		for g.exec.HasRoom(n) {
			n *= 2
		}
		require.NoError(t, g.roomForCopies(&m, n, true))
		require.Equal(t, 1, a.held)
		a.full = true
		require.NoError(t, g.roomForCopies(&m, n, true), "the pool grows if the program has no memory")
		a.full = false
		require.NoError(t, g.roomForCopies(&m, n, true))
		require.Zero(t, a.held, "memory that the pool has already comes first")
		return nil
	})
}
