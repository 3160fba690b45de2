package ep

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// With Config.GPU the rows are GPU memory, and the routing stays on the host. This file connects a step to the caller's GPU and
// stream. gpurows.go explains how the rows move.

// gpus holds a Buffer's resources on the GPUs that it has used. Apart from close, the Buffer's lock guards it.
type gpus struct {
	executors []*executor.Executor
	device    *gpu.Device // the GPU for which pinned was allocated
	pinned    []byte      // pinned host memory, into which expert ids and weights are copied from the GPU
	closing   sync.Mutex  // Buffer.Close and the garbage collector may call close at the same time
}

// gpus returns the Buffer's GPU resources. Close frees them, and so does the garbage collector, since a rank may leave without Close.
func (m *memory) gpus() *gpus {
	if m.onGPUs == nil {
		m.onGPUs = new(gpus)
		runtime.AddCleanup(m, (*gpus).close, m.onGPUs)
	}
	return m.onGPUs
}

// executor returns an executor for the CUDA context d. If d is nil, any context on the GPU with that ordinal will do.
func (g *gpus) executor(pools *executor.Pools, d *gpu.Device, ordinal int) (_ *executor.Executor, err error) {
	for _, x := range g.executors {
		if x.Device == d || d == nil && x.Device.Ordinal == ordinal {
			return x, x.Err()
		}
	}
	if d == nil {
		if d, err = gpu.Open(ordinal); err != nil {
			return nil, err
		}
	}
	x, err := executor.New(pools, d)
	if err == nil {
		g.executors = append(g.executors, x)
	}
	return x, err
}

// pinnedBuffer returns n bytes of pinned memory, which are valid until the next call.
func (g *gpus) pinnedBuffer(d *gpu.Device, n int) (_ []byte, err error) {
	if n > len(g.pinned) || g.device != d {
		g.freePinned()
		if g.pinned, err = d.Pinned(max(2*n, 64<<10)); err != nil {
			return nil, err
		}
		g.device = d
	}
	return g.pinned[:n], nil
}

func (g *gpus) freePinned() {
	if g.pinned != nil {
		g.device.FreePinned(g.pinned)
	}
	g.pinned = nil
}

func (g *gpus) close() {
	g.closing.Lock()
	defer g.closing.Unlock()
	if !slices.ContainsFunc(g.executors, (*executor.Executor).Hung) { // otherwise a copy into it may still run
		g.freePinned()
	}
	for _, x := range g.executors {
		x.Close()
	}
	g.executors = nil
}

// checkGPU returns an error if Config.GPU names no usable GPU.
func (b *Buffer) checkGPU(c *Config) error {
	if !c.GPU {
		return nil
	}
	if _, err := b.needsNew("Config.GPU"); err != nil {
		return err
	}
	err := gpu.Load()
	if err == nil {
		b.mem.peerReads.allowed, err = knob.CUDAPeerKernels.Get()
	}
	if err != nil {
		return fmt.Errorf("ep: Config.GPU is set: %w", err)
	}
	if n := len(gpu.Devices()); c.Device < 0 || c.Device >= n {
		return fmt.Errorf("ep: Config.Device is %d, but this process sees %d GPUs: check CUDA_VISIBLE_DEVICES", c.Device, n)
	}
	return nil
}

// gpuFailed makes this process leave the world, so that the others go on, and returns the error for the caller.
func (b *Buffer) gpuFailed(err error) error { return b.group.Internal(portKey).GPUFailed(err) }

// leaveIfSticky calls gpuFailed if err means that the GPU is unusable. Otherwise it returns err unchanged.
func (b *Buffer) leaveIfSticky(err error) error {
	if b.cfg.GPU && errors.Is(err, gpu.ErrSticky) {
		return b.gpuFailed(err)
	}
	return err
}

// enter makes the step's first work follow the caller's stream.
func (g *gpuRows) enter(ctx context.Context, invalid error) (_, _ error) {
	s, b := g.step, g.step.b
	if invalid == nil {
		g.stream, g.allocator = 0, gpu.AllocatorOf(ctx)
		g.exec, invalid = b.mem.gpus().executor(b.mem.dispatch.Pools(), s.where.device, b.cfg.Device)
	}
	if invalid == nil {
		s.where.device = g.exec.Device
		invalid = g.follow(ctx)
		if invalid != nil && (!refusesStream(invalid) || errors.Is(invalid, gpu.ErrCapture)) {
			return nil, invalid
		}
	}
	if errors.Is(invalid, gpu.ErrSticky) {
		return nil, b.gpuFailed(invalid)
	}
	return invalid, nil
}

// routingCopies returns the copies that bring the ids and weights of a batch from the GPU to the host, and points the batch at their
// destinations, which are valid until the next call of gpus.pinnedBuffer.
func (g *gpuRows) routingCopies(in *Batch) (copies kernels.Copies, err error) {
	ids, weights := &copies[0], &copies[1]
	if g.step.where.expertsOnGPU && in.Routing == nil {
		ids.Src = in.ids()
	}
	if g.step.where.weightsOnGPU {
		weights.Src = bytesOf(in.Weights)
	}
	weightsAt := roundUp(len(ids.Src), packAlign)
	host, err := g.step.b.mem.gpus().pinnedBuffer(g.exec.Device, weightsAt+len(weights.Src))
	if err != nil {
		return copies, err
	}
	ids.Dst, weights.Dst = host[:len(ids.Src)], host[weightsAt:]
	if len(ids.Dst) > 0 && in.Experts64 != nil {
		in.Experts64 = As[int64](ids.Dst)
	} else if len(ids.Dst) > 0 {
		in.Experts = As[int32](ids.Dst)
	}
	if len(weights.Dst) > 0 {
		in.Weights = As[float32](weights.Dst)
	}
	return copies, nil
}

// flush waits for the GPU work that the dispatch has queued, unless packTokens has waited for it already. It returns an error if
// the caller's stream is capturing a CUDA graph, or the GPU has failed.
func (g *gpuRows) flush() error {
	s := g.step
	if g.exec == nil {
		return nil
	}
	if err := g.finish(); err != nil {
		if !refusesStream(err) || errors.Is(err, gpu.ErrCapture) {
			return err
		}
		s.unroutable = false // only a step that has failed already gets here, and without its tokens it must not be routed again
	}
	if refusesStream(s.localErr) && errors.Is(s.localErr, gpu.ErrCapture) {
		return s.localErr
	}
	return nil
}

// useStream records the CUDA stream that ctx names, if any, as the stream on which the caller uses the step's memory.
func (g *gpuRows) useStream(ctx context.Context) {
	if stream, ok := gpu.StreamOf(ctx); ok {
		g.stream = stream
	}
	g.step.in.x.stream, g.step.in.y.stream = g.stream, g.stream
}

// follow makes the step queue its GPU work on the caller's stream, until the next finish. One wait then covers both the caller's work
// and the step's. A cancelled call must not leave work queued, so if ctx can end, follow first waits until the stream is idle.
func (g *gpuRows) follow(ctx context.Context) error {
	g.useStream(ctx)
	if ctx.Done() != nil {
		mark, err := g.exec.Device.Mark(g.stream)
		if err == nil {
			err = mark.Wait(ctx, g.gpuLimit())
			mark.Release()
		}
		if err != nil && err == ctx.Err() {
			return err
		} else if err != nil {
			return g.gpuError(err)
		}
	}
	g.exec.Follow(g.stream)
	return nil
}

func (g *gpuRows) gpuLimit() time.Duration {
	return executor.Limit(g.step.b.group.Internal(portKey).Timeout())
}

// finish waits for the step's own copies and kernels.
func (g *gpuRows) finish() error {
	if err := g.exec.Finish(g.gpuLimit()); err != nil {
		return g.gpuError(err)
	}
	return nil
}

// conclude ends the last work of a call, which must be on the caller's stream and read no peer. If the caller keeps to the order of that
// stream, conclude leaves small work queued, and frees the memory that the work uses behind it.
func (g *gpuRows) conclude(ctx context.Context, used ...*rowMemory) error {
	if !gpu.IsInStreamOrder(ctx) {
		return g.finish()
	}
	running, err := g.exec.Detach(g.gpuLimit())
	if err != nil {
		return g.gpuError(err)
	}
	for i := 0; running && i < len(used); i++ {
		used[i].putBehind(g.stream)
	}
	return nil
}

// gpuError handles an error of the GPU. It makes this process leave the world, unless err only means that the caller's stream cannot be
// used.
func (g *gpuRows) gpuError(err error) error {
	if refusesStream(err) {
		return fmt.Errorf("ep: %w", err)
	}
	return g.step.b.gpuFailed(err)
}

// refusesStream reports whether err means that nothing could be queued on the caller's stream, for example because it is capturing a graph.
func refusesStream(err error) bool {
	_, ok := errors.AsType[*gpu.StreamError](err)
	return ok
}
