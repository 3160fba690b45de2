package ep

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// callerGPU holds a rank's own stream and tensors. Its writes are only queued on that stream, so the code under test must wait for them.
type callerGPU struct {
	stream gpu.Stream
	pool   *gpu.Pool
	blocks [][]byte
}

var callerGPUs sync.Map // by rank and ordinal

func gpuOf(buf *Buffer) *callerGPU {
	key := [2]int{buf.rank, buf.cfg.Device}
	if c, ok := callerGPUs.Load(key); ok {
		return c.(*callerGPU)
	}
	d := must(gpu.Open(buf.cfg.Device))
	c := &callerGPU{stream: must(d.NewStream()), pool: d.NewPool()}
	callerGPUs.Store(key, c)
	return c
}

func must[T any](x T, err error) T {
	if err != nil {
		panic(err)
	}
	return x
}

func download(b []byte) []byte {
	host := make([]byte, len(b))
	return must(host, gputest.Copy(host, b))
}

func (c *callerGPU) alloc(n int) []byte {
	b, _, err := c.pool.Get(n)
	c.blocks = append(c.blocks, must(b, err))
	return b
}

func (c *callerGPU) write(dst, src []byte) []byte {
	source := c.alloc(len(src))
	return must(dst, errors.Join(gputest.Copy(source, src), c.stream.Copy(dst, source)))
}

func (c *callerGPU) tensor(src []byte) []byte { return c.write(c.alloc(len(src)), src) }

// move frees the tensors of the last step, and copies those of this one to the GPU. For every second batch, it copies the expert ids and
// weights too.
func (c *callerGPU) move(ctx context.Context, in *Batch, out *Output) context.Context {
	must(0, c.stream.Synchronize(ctx))
	for _, b := range c.blocks {
		c.pool.Put(b)
	}
	c.blocks = nil
	return c.add(ctx, in, out)
}

func (c *callerGPU) add(ctx context.Context, in *Batch, out *Output) context.Context {
	if len(in.Experts)%2 == 0 {
		in.Experts, in.Weights = As[int32](c.tensor(bytesOf(in.Experts))), As[float32](c.tensor(bytesOf(in.Weights)))
	}
	in.X.Data, in.Scales, out.YTensor.Data = c.tensor(in.X.Data), As[float32](c.tensor(bytesOf(in.Scales))), c.tensor(out.YTensor.Data)
	for i, extra := range in.Extra {
		in.Extra[i] = c.tensor(extra)
	}
	if len(in.Experts)%4 < 2 { // with a context that cannot end, the step queues its work without waiting for the stream first
		ctx = context.WithoutCancel(ctx)
	}
	return gpu.WithStream(ctx, c.stream.Handle())
}

func onGPUs(t *testing.T, n int, pc pg.Config, cfg Config, f func(ctx context.Context, w *pg.World, buf *Buffer) error) {
	t.Helper()
	gputest.Use(t)
	onRanks(t, n, pc, func(ctx context.Context, w *pg.World) error {
		cfg := cfg
		cfg.GPU, cfg.Device = true, w.Rank()%len(gpu.Devices())
		buf, err := New(ctx, w.Group, cfg)
		if err != nil {
			return err
		}
		t.Cleanup(buf.mem.gpus().close) // otherwise the garbage collector would free them, and a later test would count those driver calls
		return f(ctx, w, buf)
	})
}

func TestGPULayoutsAndTypes(t *testing.T) {
	long.Slow(t)
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		for _, n := range []int{1, 3} {
			onGPUs(t, n, pc, small(t, n, 1, Fail), func(ctx context.Context, w *pg.World, first *Buffer) error {
				for i := range 4 * 3 * 2 {
					cfg := Config{Experts: 7, TopK: 3, Hidden: 200 + i%5, MaxTokens: 30, Placement: mustPlace(t, 7, n, 1+i%2*(n/2)), Align: 4,
						Layout: Layout(i % 4), DType: []DType{F32, BF16, F16}[i/4%3], FP8: i >= 12, RoundScales: i >= 18}
					cfg.Extra[1], cfg.GPU, cfg.Device = 3*(i%3%2), true, first.cfg.Device
					buf, err := first.Derive(cfg)
					for step := 0; step < 4 && err == nil; step++ {
						_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), uint64(step), &cfg, (w.Rank()*3+step*5)%10))
					}
					if err != nil {
						return fmt.Errorf("%+v: %w", cfg, err)
					}
				}
				return first.Close(ctx)
			})
		}
	})
}

// Close and the garbage collector may both free what a Buffer has on GPUs, at the same time.
func TestGPUResourcesAreFreedOnce(t *testing.T) {
	d := gputest.Open(t, 0)
	for range 50 {
		var g gpus
		must(g.pinnedBuffer(d, 1))
		must(g.executor(new(executor.Pools), d, 0))
		var both sync.WaitGroup
		both.Go(g.close)
		both.Go(g.close)
		both.Wait()
		require.Empty(t, g.executors)
		require.NoError(t, d.Err())
	}
}

// Two steps are in flight. One has tokens that are FP8 already, and the other passes its weights at combine.
func TestGPUOverlappingSteps(t *testing.T) {
	cfg := small(t, 3, 2, Fail)
	cfg.FP8, cfg.DType = true, BF16
	onGPUs(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		c := gpuOf(buf)
		var bs [2]batch
		var hs [2]Handle
		var outs [2]*Output
		var weights [2][]float32
		for i := range 2 {
			bs[i] = randomBatch(3, uint64(w.Rank()), uint64(i), &cfg, 6)
			in := batchOf(buf, bs[i])
			outs[i] = outputOf(&cfg, bs[i])
			if i == 0 {
				x := in.X
				in.X, in.Scales = pg.F8E4M3(make([]byte, len(bs[i].x))), make([]float32, 6*cfg.scales())
				must(0, CastFP8(in.X.Data, in.Scales, x, cfg.Hidden, false))
			}
			ctx = c.add(ctx, &in, outs[i])
			if i == 1 {
				in.Weights, weights[i] = nil, in.Weights
			}
			hs[i] = must(buf.StartDispatchBatch(ctx, in))
			defer hs[i].Release()
			c.write(in.X.Data, make([]byte, len(in.X.Data))) // the caller may overwrite its input now
			must(0, c.stream.Synchronize(ctx))
		}
		for i, h := range hs {
			must(0, h.Recv(ctx))
			y := Tensor{DType: BF16, Data: c.alloc(h.Rows() * buf.cfg.rowBytes())}
			if err := errors.Join(runExperts(buf, h, y), h.StartCombineTensor(ctx, y, weights[i])); err != nil {
				return err
			}
		}
		for i, h := range hs {
			c.write(outs[i].YTensor.Data, make([]byte, len(outs[i].YTensor.Data))) // the sums must be written after this queued write
			rep := must(h.Result(ctx, outs[i]))
			must(0, c.stream.Synchronize(ctx))
			if err := checkOutput(buf, bs[i], outs[i], rep.Active, rep.Active); err != nil {
				return err
			}
		}
		return nil
	})
}

// Rows that were released are not reused while the caller's stream still has to read them.
func TestGPUReleasedRowsWaitForTheirStream(t *testing.T) {
	gputest.Use(t)
	cfg := small(t, 1, 1, Fail)
	onGPUs(t, 1, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		c, b := gpuOf(buf), randomBatch(4, 0, 0, &cfg, 8)
		in, slow := batchOf(buf, b), gputest.NewStream(t, c.stream.Device())
		h := must(buf.DispatchBatch(c.move(ctx, &in, outputOf(&cfg, b)), in))
		must(0, h.Recv(ctx))
		rows := h.XTensor().Data
		want, seen := download(rows), gputest.Alloc(t, slow.Device(), len(rows))
		release := sync.OnceFunc(gputest.Hold(t, slow))
		defer release()
		h.s.onGPU.useStream(gpu.WithStream(ctx, slow.Handle()))
		must(0, slow.Copy(seen, rows))
		h.Release()
		must(0, finishAbandoned(ctx, buf))
		for step := range uint64(3) {
			must(checkedStep(ctx, buf, randomBatch(4, 0, step+1, &cfg, 8)))
		}
		release()
		must(0, slow.Synchronize(ctx))
		if !bytes.Equal(want, download(seen)) {
			return errors.New("the rows were overwritten")
		}
		return nil
	})
}

// Loading kernels and freeing pinned memory wait for every stream of the GPU, one of which may run a kernel that never ends.
func TestGPUStepsAndCloseDoNotWaitForAStuckStream(t *testing.T) {
	gputest.Use(t)
	cfg := small(t, 1, 1, Fail)
	onGPUs(t, 1, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		defer gputest.Hold(t, gputest.NewStream(t, gpuOf(buf).stream.Device()))()
		before := gputest.Counts()
		for _, tokens := range []int{8, 2000} { // the second step outgrows the pinned buffers
			must(checkedStep(ctx, buf, randomBatch(4, 0, 0, &cfg, tokens)))
		}
		err := buf.Close(ctx)
		require.Zero(t, gputest.Since(before).Syncs)
		return err
	})
}

func TestGPUMistakesFailTheStepOnAll(t *testing.T) {
	gputest.Need(t, 3)
	cfg := small(t, 2, 1, Rerun)
	onGPUs(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b, onHost := randomBatch(2, uint64(w.Rank()), 0, &cfg, 3), must(buf.Derive(cfg))
		for i, want := range []string{"x is in host memory or was freed, but the Buffer is for GPU 1", "x is on GPU 2", "not aligned",
			"the output is in host memory", "out.Missing must be host memory", "a stream of another GPU", "has GPU false, the lowest rank has true",
			"set Config.GPU", "invalid expert"} {
			use, in, out := buf, batchOf(buf, b), outputOf(&cfg, b)
			c := gpuOf(buf)
			ctx := c.move(ctx, &in, out)
			switch {
			case w.Rank() == 0:
			case i == 0:
				in.X.Data = make([]byte, len(in.X.Data))
			case i == 1:
				in.X.Data = gputest.Alloc(t, gputest.Open(t, 2), len(in.X.Data))
			case i == 2:
				in.X.Data = c.alloc(len(in.X.Data) + 1)[1:]
			case i == 3:
				out = outputOf(&cfg, b)
			case i == 4:
				out.Missing = c.alloc(3)
			case i == 5:
				ctx = gpu.WithStream(ctx, gputest.NewStream(t, gputest.Open(t, 2)).Handle())
			case i == 6:
				use, in, out = onHost, batchOf(buf, b), outputOf(&cfg, b)
			case i == 7:
				use = onHost
			default:
				in.Experts = As[int32](c.tensor(bytes.Repeat([]byte{7}, 36)))
			}
			_, err := StepBatch(ctx, use, in, func(h Handle, y Tensor) error { return runExperts(use, h, y) }, out)
			if err == nil || !strings.Contains(err.Error(), want) {
				return fmt.Errorf("mistake %d gives %v, want %q", i, err, want)
			}
			if _, err := checkedStep(ctx, buf, b); err != nil {
				return fmt.Errorf("after mistake %d: %w", i, err)
			}
		}
		return nil
	})
}

func TestGPUBadConfigurations(t *testing.T) {
	gputest.Use(t)
	onRanks(t, 1, pg.Config{Options: pg.Options{Mode: pg.Raise, Pairs: true}}, func(ctx context.Context, w *pg.World) error {
		cfg := small(t, 1, 1, Fail)
		cfg.GPU = true
		_, err := Open(ctx, FromGroup(w.Group), cfg)
		require.ErrorContains(t, err, "needs a Buffer from New")
		cfg.Device = 99
		_, err = New(ctx, w.Group, cfg)
		require.ErrorContains(t, err, "CUDA_VISIBLE_DEVICES")
		return nil
	})
}

func TestGPUCaptureAndExhaustedMemory(t *testing.T) {
	gputest.Use(t)
	cfg := small(t, 1, 1, Fail)
	onGPUs(t, 1, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		c, b := gpuOf(buf), randomBatch(5, 0, 0, &cfg, 4)
		in, out := batchOf(buf, b), outputOf(&cfg, b)
		ctx = c.move(ctx, &in, out)
		refused := func(call func() error) {
			gputest.Capture(t, c.stream, func() { require.ErrorIs(t, call(), gpu.ErrCapture) })
			require.NoError(t, call())
		}
		var h Handle
		refused(func() (err error) { h, err = buf.DispatchBatch(ctx, in); return err })
		y := must(h.YTensor())
		require.NoError(t, runExperts(buf, h, y))
		require.ErrorIs(t, h.StartCombine(ctx, make([]float32, len(y.Data)/4)), ErrDevice)
		refused(func() error { return h.StartCombineTensor(ctx, y, nil) })
		refused(func() error {
			rep, err := h.Result(ctx, out)
			if err == nil {
				err = checkOutput(buf, b, out, rep.Active, rep.Active)
			}
			return err
		})
		h.Release()
		if gputest.Real() {
			return nil
		}

		large := randomBatch(5, 0, 1, &cfg, 20_000)
		in, out = batchOf(buf, large), outputOf(&cfg, large)
		c.move(ctx, &in, out)
		stop := gputest.Fail(t, "cuMemCreate", gputest.OutOfMemory, 0)
		_, err := buf.DispatchBatch(ctx, in)
		require.ErrorIs(t, err, gpu.ErrOutOfMemory)
		stop()
		_, err = checkedStep(ctx, buf, b)
		return err
	})
}

func TestGPUStickyErrorDropsOnlyItsRank(t *testing.T) {
	gputest.Simulated(t)
	cfg, doomed := small(t, 3, 2, Rerun), gputest.Fresh(t, 2)
	// the loss must come after all ranks have received; an earlier one would only repeat the dispatch, which does not count as a rerun
	var received sync.WaitGroup
	received.Add(2)
	onGPUs(t, 3, pg.Config{Options: pg.Options{Timeout: time.Hour}}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(6, uint64(w.Rank()), 0, &cfg, 7)
		in, out := batchOf(buf, b), outputOf(&cfg, b)
		if w.Rank() < 2 {
			done := sync.OnceFunc(received.Done)
			defer done()
			ctx = gpuOf(buf).move(ctx, &in, out)
			rep, err := StepBatch(ctx, buf, in, func(h Handle, y Tensor) error { done(); return runExperts(buf, h, y) }, out)
			if err == nil && (rep.Tainted > 0 || rep.Reruns != 1) {
				err = fmt.Errorf("the report is %+v", rep)
			}
			if err != nil {
				return err
			}
			return checkOutput(buf, b, out, rep.Active, rep.Active)
		}
		in.X.Data, out.YTensor.Data = gputest.Upload(t, doomed, in.X.Data), gputest.Upload(t, doomed, out.YTensor.Data)
		_, err := StepBatch(ctx, buf, in, func(Handle, Tensor) error { received.Wait(); gputest.Poison(doomed); return nil }, out)
		require.ErrorIs(t, err, gpu.ErrSticky)
		return nil
	})
}

// The driver's counters cover the whole process, so the ranks go through each phase together, and rank 0 reads the counters in between.
func TestGPUSteadyState(t *testing.T) {
	long.Slow(t)
	gputest.Simulated(t)
	t.Run("kernels read the peers", func(t *testing.T) {
		steadyState(t, 4, func(c gputest.Counters, _ int) bool { return c.PeerBytes == 0 })
	})
	t.Run("copies", func(t *testing.T) {
		t.Setenv("SERRY_CUDA_PEER_KERNELS", "off")
		steadyState(t, 5, func(c gputest.Counters, rowBytes int) bool { return c.PeerBytes >= int64(rowBytes) })
	})
}

// steadyState takes the launches of one rank in a step, and a check of the copies in a half.
func steadyState(t *testing.T, launches int64, copiesFit func(used gputest.Counters, rowBytes int) bool) {
	const ranks, topK = 4, 8
	cfg := Config{Experts: 256, TopK: topK, Hidden: 7168, DType: BF16, FP8: true, Placement: mustPlace(t, 256, ranks, 1)}
	onGPUs(t, ranks, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		phase := func(f func()) gputest.Counters {
			must(w.Barrier(ctx))
			before := gputest.Counts()
			must(w.Barrier(ctx))
			f()
			must(w.Barrier(ctx))
			defer w.Barrier(ctx)
			return gputest.Since(before)
		}
		for step, tokens := range []int{24, 1, 24, 1, 24, 1} {
			b := randomBatch(7, uint64(w.Rank()), 0, &cfg, tokens)
			in, out := batchOf(buf, b), outputOf(&cfg, b)
			ctx := gpuOf(buf).move(ctx, &in, out)
			var h Handle
			dispatch := phase(func() { h = must(buf.DispatchBatch(ctx, in)) })
			combine := phase(func() {
				must(buf.CombineTensor(ctx, h, must(h.YTensor()), nil, out))
				h.Release()
			})
			for _, used := range []gputest.Counters{dispatch, combine} {
				const indexBytes = 64 // the bytes copied for each choice of a token: its id and weight to the host, and the kernels' lists to the GPU
				if step > 3 && (dispatch.Launches+combine.Launches > launches*ranks || used.Allocations+used.Syncs > 0 || !copiesFit(used, tokens*cfg.Hidden) ||
					used.HostBytes > int64(ranks*tokens*topK*indexBytes)) {
					return fmt.Errorf("a half with %d tokens on %d ranks has used %+v", tokens, ranks, used)
				}
			}
		}
		return nil
	})
}

func TestGPUStepsDoNotAllocate(t *testing.T) {
	cfg := small(t, 1, 1, Fail)
	onGPUs(t, 1, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		b := randomBatch(8, 0, 0, &cfg, 4)
		in, out := batchOf(buf, b), outputOf(&cfg, b)
		ctx = gpuOf(buf).move(ctx, &in, out)
		step := func() { must(StepBatch(ctx, buf, in, func(Handle, Tensor) error { return nil }, out)) }
		for range 10 {
			step()
		}
		if n := testing.AllocsPerRun(100, step); n != 0 {
			return fmt.Errorf("%v allocations a step", n)
		}
		return nil
	})
}

// Rank 1 receives no rows, so its GPU's error shows only when rank 0 reads from it.
func TestGPUStickyErrorOfARankThatOnlySends(t *testing.T) {
	gputest.Simulated(t)
	cfg, doomed := Config{Experts: 2, TopK: 1, Hidden: 64, Placement: mustPlace(t, 2, 2, 1), Policy: Continue}, gputest.Fresh(t, 1)
	onGPUs(t, 2, pg.Config{Links: "tcp", Options: pg.Options{Timeout: time.Hour}}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(9, uint64(w.Rank()), 0, &cfg, 3)
		for i := range b.experts {
			b.experts[i], b.weights[i] = 0, 1
		}
		if w.Rank() == 0 {
			must(w.Barrier(ctx))
			rep, err := checkedStep(ctx, buf, b)
			if err == nil && rep.Active.Has(1) {
				err = fmt.Errorf("the report is %+v", rep)
			}
			return err
		}
		in := batchOf(buf, b)
		in.X.Data = gputest.Upload(t, doomed, in.X.Data)
		h := must(buf.StartDispatchBatch(ctx, in))
		defer h.Release()
		gputest.Poison(doomed)
		must(w.Barrier(ctx))
		if err := h.Recv(ctx); !errors.Is(err, gpu.ErrSticky) {
			return fmt.Errorf("the error is %v", err)
		}
		return nil
	})
}
