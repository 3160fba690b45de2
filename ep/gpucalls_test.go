package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/pg"
)

// The driver's counters cover the whole process, so only one rank acts at a time.
func TestGPUPeerReadsStartBeforeRecv(t *testing.T) {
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
				if used := gputest.Since(before); turn == 1 && used.Launches != 2 {
					t.Errorf("the last rank to start has queued %+v, want its staging and its unpack", used)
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

// paddedOnGPU returns a batch whose rows go to the caller's memory, which has one block to spare.
func paddedOnGPU(ctx context.Context, buf *Buffer, b batch) (context.Context, Batch, *Output) {
	c, in, out := gpuOf(buf), batchOf(buf, b), outputOf(&buf.cfg, b)
	ctx = c.move(ctx, &in, out)
	blocks := len(buf.residents) + 1
	rows := blocks * buf.cfg.blockRows(buf.size)
	in.Into = Destination{X: c.alloc(rows * buf.format[tensorX]), Scales: As[float32](c.alloc(rows * buf.format[tensorScales])),
		Counts: As[int32](c.alloc(4 * blocks))}
	return ctx, in, out
}

func TestGPUStepInTheCallersMemory(t *testing.T) {
	cfg := small(t, 3, 1, Fail)
	cfg.Layout, cfg.FP8, cfg.MaxTokens = Padded, true, 12
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		onGPUs(t, 3, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			for step := range 4 {
				b := randomBatch(12, uint64(w.Rank()), uint64(step), &cfg, (3*step+w.Rank())%7)
				ctx, in, out := paddedOnGPU(ctx, buf, b)
				ids := make([]int64, len(b.experts))
				for i, id := range b.experts { // the caller counts the experts backwards
					ids[i] = int64(cfg.Experts-1) - int64(id)
				}
				for i := range cfg.Experts + 1 {
					in.Renumber = append(in.Renumber, int32(cfg.Experts-1-i))
				}
				in.Experts, in.Experts64 = nil, As[int64](gpuOf(buf).tensor(bytesOf(ids)))
				h := must(buf.DispatchBatch(ctx, in))
				require.Equal(t, append(slices.Clone(h.Counts()), 0), As[int32](download(bytesOf(in.Into.Counts))))
				require.Same(t, &in.Into.X[0], &h.XTensor().Data[0])
				y := must(h.YTensor())
				must(0, errors.Join(runExperts(buf, h, y), h.PrepareCombine(CombineOptions{Sums: out.YTensor.Data})))
				require.True(t, must(h.StartCombineIfRouted(ctx, y, nil, in.Experts64)))
				rep := must(h.Result(ctx, out))
				h.Release()
				must(0, checkOutput(buf, b, out, rep.Active, rep.Active))
			}
			ctx, in, _ := paddedOnGPU(ctx, buf, randomBatch(12, uint64(w.Rank()), 4, &cfg, 2))
			if w.Rank() == 1 {
				in.Into.Counts = in.Into.Counts[:1]
			}
			_, err := buf.DispatchBatch(ctx, in)
			require.ErrorContains(t, err, "the destination has blocks for 1 experts")
			return nil
		})
	})
}

// A caller that keeps to the order of its stream gets the same bits. Without peers, a small step then waits only for its ids, twice.
func TestGPUStepInStreamOrder(t *testing.T) {
	for _, ranks := range []int{1, 3} {
		cfg := small(t, ranks, 1, Fail)
		cfg.Layout, cfg.FP8, cfg.MaxTokens = Padded, true, 200
		bothLinks(t, func(t *testing.T, pc pg.Config) {
			onGPUs(t, ranks, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
				for step, tokens := range []int{2, 8, 200, 0, 8} { // the lists for 200 tokens must be uploaded
					c, b := gpuOf(buf), randomBatch(15, uint64(w.Rank()), uint64(step), &cfg, tokens)
					stepCtx, in, out := paddedOnGPU(ctx, buf, b)
					stepCtx = gpu.InStreamOrder(context.WithoutCancel(stepCtx))
					var used [2]gputest.Calls
					before := gputest.CallCounts()
					h := must(buf.DispatchBatch(stepCtx, in))
					used[0] = gputest.CallsSince(before)
					y := must(h.YTensor())
					must(0, errors.Join(c.stream.Synchronize(ctx), runExperts(buf, h, y)))
					before = gputest.CallCounts()
					rep := must(buf.CombineTensor(stepCtx, h, y, nil, out))
					used[1] = gputest.CallsSince(before)
					h.Release()
					must(0, c.stream.Synchronize(ctx))
					must(0, checkOutput(buf, b, out, rep.Active, rep.Active))
					if ranks == 1 && tokens <= 8 && (used[0].Waits > 1 || used[1].Waits > 1 || used[0].Copies+used[1].Copies > 0) {
						return fmt.Errorf("a step of %d tokens has made the calls %+v", tokens, used)
					}
				}
				return nil
			})
		})
	}
}

// The last rank to start has queued its unpack when it releases the step.
func TestGPUReleasedStepLeavesItsDestinationAlone(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.Layout, cfg.MaxTokens = Padded, 12
	onGPUs(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(13, uint64(w.Rank()), 0, &cfg, 9)
		must(checkedStep(ctx, buf, b))
		stepCtx, in, _ := paddedOnGPU(ctx, buf, b)
		zeros, written := make([]byte, len(in.Into.X)), false
		for range 20 { // the unpack may happen to run before the zeros, even if nothing waits for it
			for turn := range 2 {
				if turn == w.Rank() {
					must(buf.StartDispatchBatch(stepCtx, in)).Release()
					must(0, gputest.Copy(in.Into.X, zeros))
				}
				must(w.Barrier(ctx))
			}
			must(0, finishAbandoned(ctx, buf))
			written = written || !slices.Equal(zeros, download(in.Into.X))
		}
		if written {
			return errors.New("the released step has written to its destination")
		}
		return nil
	})
}

// A rank that could sum before the loss is known must still leave its Output as it was.
func TestGPUFailedStepLeavesItsOutputAlone(t *testing.T) {
	cfg := small(t, 3, 1, Fail)
	onGPUs(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(14, uint64(w.Rank()), 0, &cfg, 9)
		must(checkedStep(ctx, buf, b))
		in, out := batchOf(buf, b), outputOf(&cfg, b)
		stepCtx := gpuOf(buf).move(ctx, &in, out)
		h := must(buf.DispatchBatch(stepCtx, in))
		defer h.Release()
		y, before := must(h.YTensor()), download(out.YTensor.Data)
		for turn := 2; turn >= 0; turn-- {
			if turn == w.Rank() {
				must(0, errors.Join(runExperts(buf, h, y), h.StartCombineTensor(stepCtx, y, nil)))
			}
			must(w.Barrier(ctx))
		}
		if w.Rank() == 2 {
			return w.Close()
		}
		require.True(t, w.Rank() != 0 || h.s.onGPU.queued, "the last rank to start has queued its sum")
		_, err := h.Result(stepCtx, out)
		require.ErrorAs(t, err, new(*RankLost))
		require.Equal(t, before, download(out.YTensor.Data))
		return nil
	})
}

// If all ranks began with the same source, they would share its links while those of the others are idle.
func TestGPUUnpackStartsWithTheOwnRank(t *testing.T) {
	s := stepState{b: &Buffer{bufferCore: &bufferCore{rank: 2}}}
	for r := range 4 {
		s.in.sources = append(s.in.sources, source{moves: interval{r, r + 1}})
		s.in.moves = append(s.in.moves, ranges.Range{To: int32(r), Count: 1})
		s.onGPU.from = append(s.onGPU.from, make([]byte, 1))
	}
	s.onGPU.step = &s
	s.onGPU.describeUnpack()
	var want kernels.Moves
	for _, r := range []int{2, 3, 0, 1} {
		want.Add(gpu.Address(s.onGPU.from[r]), uint64(r))
	}
	require.Equal(t, want, s.onGPU.moves)
}

// finishAbandoned completes the released steps, under the lock that each call of a program takes.
func finishAbandoned(ctx context.Context, buf *Buffer) error {
	buf.progress.enter()
	defer buf.progress.leave()
	return buf.steps.driveAbandoned(ctx, true)
}
