package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/pg"
)

// The driver's counters cover the whole process, so only one rank acts at a time.
func TestGPUPeerCopiesStartBeforeRecv(t *testing.T) {
	gputest.Simulated(t)
	cfg, start := small(t, 2, 1, Fail), gputest.CallCounts()
	onGPUs(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(10, uint64(w.Rank()), 0, &cfg, 9)
		must(checkedStep(ctx, buf, b))
		in, out := batchOf(buf, b), outputOf(&cfg, b)
		stepCtx := gpuOf(buf).move(ctx, &in, out)
		var h Handle
		for turn := range 2 {
			must(w.Barrier(ctx))
			if before := gputest.Counts(); turn == w.Rank() {
				h = must(buf.StartDispatchBatch(stepCtx, in))
				defer h.Release()
				if used := gputest.Since(before); turn == 1 && (used.PeerBytes == 0 || used.Launches != 2) {
					t.Errorf("the last rank to start has queued %+v, want its read, its pack and its unpack", used)
				}
			}
		}
		must(w.Barrier(ctx))
		must(0, h.Recv(stepCtx))
		y := must(h.YTensor())
		must(0, runExperts(buf, h, y))
		rep := must(buf.CombineTensor(stepCtx, h, y, nil, out))
		if imports := gputest.CallsSince(start).Imports; imports != 2 {
			t.Errorf("%d imports, want one of each rank's only chunk for both halves", imports)
		}
		return checkOutput(buf, b, out, rep.Active, rep.Active)
	})
}

// Rank 1 leaves before the second combine. Experts are missing then, so the weights must be copied to the host after all.
func TestGPUCombineWithIDsAndWeightsOnTheGPU(t *testing.T) {
	cfg := small(t, 2, 1, Continue)
	cfg.Renormalise = true
	onGPUs(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for step := range uint64(2) {
			c, b := gpuOf(buf), randomBatch(11, uint64(w.Rank()), step, &cfg, 8)
			in, out := batchOf(buf, b), outputOf(&cfg, b)
			in.Weights = nil
			stepCtx := c.move(ctx, &in, out)
			h := must(buf.DispatchBatch(stepCtx, in))
			dispatched, _ := h.Active()
			must(w.Barrier(ctx))
			if step == 1 && w.Rank() == 1 {
				return w.Close()
			}
			y := must(h.YTensor())
			must(0, runExperts(buf, h, y))
			var ids []int64
			for _, id := range b.experts {
				ids = append(ids, int64(id))
			}
			others := slices.Clone(ids)
			others[len(ids)-1] += 1 << 32
			weights := c.tensor(bytesOf(b.weights))
			require.False(t, must(h.StartCombineIfRouted(stepCtx, y, As[float32](weights), As[int64](c.tensor(bytesOf(others))))))
			require.True(t, must(h.StartCombineIfRouted(stepCtx, y, As[float32](weights), As[int64](c.tensor(bytesOf(ids))))))
			c.write(weights, make([]byte, len(weights))) // the caller may overwrite its weights now
			rep := must(h.Result(stepCtx, out))
			h.Release()
			if (rep.Tainted > 0) != (step == 1) {
				return fmt.Errorf("step %d has the report %+v", step, rep)
			}
			if err := checkOutput(buf, b, out, dispatched, rep.Active); err != nil {
				return errors.Join(fmt.Errorf("step %d", step), err)
			}
		}
		return nil
	})
}
