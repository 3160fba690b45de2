package ep

import (
	"cmp"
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
)

// With Config.GPU the rows are GPU memory, and the routing stays on the host. This file connects a step to the caller's GPU and
// stream. gpustep.go explains how the rows move.

// gpus holds a Buffer's resources on the GPUs that it has used. Apart from close, the Buffer's lock guards it.
type gpus struct {
	executors []*executor.Executor
	device    *gpu.Device // the GPU for which pinned was allocated
	pinned    []byte      // pinned host memory, into which expert ids and weights are copied from the GPU
	closing   sync.Mutex  // Buffer.Close and the garbage collector may call close at the same time
}

// gpus returns the Buffer's GPU resources. Close frees them, and so does the garbage collector, since a rank may leave without Close.
func (c *bufferCore) gpus() *gpus {
	if c.onGPUs == nil {
		c.onGPUs = new(gpus)
		runtime.AddCleanup(c, (*gpus).close, c.onGPUs)
	}
	return c.onGPUs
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

// errLocation reports an argument that is in the wrong kind of memory, or on the wrong GPU.
type errLocation struct{ text string }

func (e *errLocation) Error() string { return e.text }
func (e *errLocation) Unwrap() error { return ErrDevice }

// checkGPU returns an error if Config.GPU names no usable GPU.
func (b *Buffer) checkGPU(c *Config) error {
	if !c.GPU {
		return nil
	}
	if b.private == nil {
		return errors.New("ep: Config.GPU needs a Buffer from New")
	}
	err := gpu.Load()
	if err == nil {
		b.peerReads.allowed, err = knob.CUDAPeerKernels.Get()
	}
	if err != nil {
		return fmt.Errorf("ep: Config.GPU is set: %w", err)
	}
	if n := len(gpu.Devices()); c.Device < 0 || c.Device >= n {
		return fmt.Errorf("ep: Config.Device is %d, but this process sees %d GPUs: check CUDA_VISIBLE_DEVICES", c.Device, n)
	}
	return nil
}

// locationChecker checks in which memory the arguments of one call are, and keeps the first error.
type locationChecker struct {
	cfg    *Config
	known  *gpu.Locator // the allocations that the driver has described in this call
	trust  bool         // Batch.Located
	device *gpu.Device  // the GPU of the arguments that have been checked so far
	err    error
}

func (p *locationChecker) reject(format string, a ...any) {
	if p.err == nil {
		p.err = &errLocation{fmt.Sprintf("ep: "+format, a...)}
	}
}

// routing checks expert ids or weights, which may be on the host or on the Buffer's GPU. It reports whether they are on the GPU.
func (p *locationChecker) routing(name string, b []byte, align int) (onGPU bool) {
	if p.trust {
		return len(b) > 0
	}
	d, err := p.known.Locate(b)
	switch {
	case errors.Is(err, gpu.ErrSticky):
		p.err = err
	case err != nil:
		p.reject("%s: %v", name, err)
	case d == nil:
	case !p.cfg.GPU:
		p.reject("%s is on %v, but the Buffer is for host memory: set Config.GPU", name, d)
	case d.Ordinal != p.cfg.Device:
		p.reject("%s is on %v, but the Buffer is for GPU %d", name, d, p.cfg.Device)
	case p.device != nil && d != p.device:
		p.reject("%s belongs to another CUDA context than the other tensors of the step", name)
	case gpu.Address(b)%uint64(max(align, 1)) != 0:
		p.reject("%s at %#x is not aligned to its elements of %d bytes", name, gpu.Address(b), align)
	default:
		p.device = d
		return true
	}
	return false
}

// rows checks an argument that holds rows. It must be on the GPU if Config.GPU is set, and otherwise on the host.
func (p *locationChecker) rows(name string, b []byte, align int) {
	if !p.routing(name, b, align) && p.cfg.GPU && len(b) > 0 {
		p.reject("%s is in host memory or was freed, but the Buffer is for GPU %d", name, p.cfg.Device)
	}
}

// host checks memory that must be on the host.
func (p *locationChecker) host(name string, b []byte) {
	if p.trust {
		return
	}
	if d, err := gpu.Locate(b); d != nil || err != nil {
		p.reject("%s must be host memory", name)
	}
}

// gpuFailed makes this process leave the world, so that the others go on, and returns the error for the caller.
func (b *Buffer) gpuFailed(err error) error { return b.private.dispatch.port.GPUFailed(err) }

// leaveIfSticky calls gpuFailed if err means that the GPU is unusable. Otherwise it returns err unchanged.
func (b *Buffer) leaveIfSticky(err error) error {
	if b.cfg.GPU && errors.Is(err, gpu.ErrSticky) {
		return b.gpuFailed(err)
	}
	return err
}

// locateBatch checks in which memory a batch is. For a batch on a GPU, it also makes the step's first work follow the caller's stream. It
// stores a problem with the batch in in.Invalid. If it returns an error, nothing was sent.
func (s *stepState) locateBatch(ctx context.Context, in *Batch) error {
	b, g := s.b, &s.gpu
	if in.Invalid != nil {
		return nil
	}
	g.located = in.Located && b.cfg.GPU
	p := s.locationChecker()
	p.rows("x", in.X.Data, in.X.DType.Size())
	p.rows("scales", bytesOf(in.Scales), 1)
	for _, extra := range in.Extra {
		p.rows("an extra tensor", extra, 1)
	}
	p.rows("the destination", in.Into.X, 1)
	p.rows("the destination of the scales", bytesOf(in.Into.Scales), 4)
	p.rows("the destination of the counts", bytesOf(in.Into.Counts), 4)
	p.host("the renumbering of the experts", bytesOf(in.Renumber))
	g.routing = routingLocations{weights: p.routing("weights", bytesOf(in.Weights), 1), experts: p.routing("experts", in.ids(), 1)}
	err := p.err
	if err == nil && b.cfg.GPU {
		g.stream, g.allocator = 0, gpu.AllocatorOf(ctx)
		g.exec, err = b.gpus().executor(b.mem.dispatch.Pools(), p.device, b.cfg.Device)
	}
	if err == nil && b.cfg.GPU {
		err = s.follow(ctx)
		if err != nil && (!refusesStream(err) || errors.Is(err, gpu.ErrCapture)) {
			return err
		}
	}
	in.Invalid = err
	if b.cfg.GPU && errors.Is(err, gpu.ErrSticky) {
		return b.gpuFailed(err)
	}
	return nil
}

// downloadRouting replaces the ids and weights of a batch that are on the GPU with copies on the host. If they are in pinned host memory,
// it only waits, because the caller's stream may still be writing them.
func (s *stepState) downloadRouting(in *Batch) error {
	var ids, weights []byte
	onGPU := s.gpu.routing
	if onGPU.experts && in.Routing == nil {
		ids = in.ids()
	}
	if onGPU.weights {
		weights = bytesOf(in.Weights)
	}
	if ids == nil && weights == nil && !gpu.IsPinned(in.ids()) && !gpu.IsPinned(bytesOf(in.Weights)) {
		return nil
	}
	ids, weights, err := s.download(ids, weights)
	if len(ids) > 0 && in.Experts64 != nil {
		in.Experts64 = As[int64](ids)
	} else if len(ids) > 0 {
		in.Experts = As[int32](ids)
	}
	if len(weights) > 0 {
		in.Weights = As[float32](weights)
	}
	return err
}

// leaveStream waits for the GPU work that the dispatch has queued, unless packTokens has waited for it already. It returns an error if
// the caller's stream is capturing a CUDA graph, or the GPU has failed.
func (s *stepState) leaveStream() error {
	if s.gpu.exec == nil {
		return nil
	}
	if err := s.finishOnGPU(); err != nil {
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

// setMemoryErr calls setLocalErr for an error in copying a batch, which is a lack of memory unless the caller's stream cannot be used.
func (s *stepState) setMemoryErr(err error) {
	if refusesStream(err) {
		s.setLocalErr(err, ReasonInput, 0, 0)
	} else {
		s.setLocalErr(err, ReasonMemory, 0, 0)
	}
}

// routingLocations records whether the weights and the expert ids of a call are on the GPU.
type routingLocations struct{ weights, experts bool }

// locateResults checks in which memory the arguments of a combine are.
func (s *stepState) locateResults(y Tensor, weights []float32, experts []int64) (routingLocations, error) {
	p := s.locationChecker()
	p.rows("y", y.Data, 1)
	onGPU := routingLocations{p.routing("weights", bytesOf(weights), 1), p.routing("experts", bytesOf(experts), 1)}
	return onGPU, s.b.leaveIfSticky(p.err)
}

// locateOutput checks in which memory the slices of an Output are. y is the slice that receives the sums.
func (s *stepState) locateOutput(out *Output, y []byte) error {
	p := s.locationChecker()
	if gpu.Address(y) != gpu.Address(s.form.sums) { // PrepareCombine has checked those
		p.rows("the output", y, s.form.dtype.Size())
	}
	p.host("out.Missing", out.Missing)
	p.host("out.LostMass", bytesOf(out.LostMass))
	p.host("out.MissingExperts", bytesOf(out.MissingExperts))
	return s.b.leaveIfSticky(p.err)
}

func (s *stepState) locationChecker() locationChecker {
	s.b.locator.Reset()
	p := locationChecker{cfg: &s.b.cfg, known: &s.b.locator, trust: s.gpu.located}
	if s.gpu.exec != nil {
		p.device = s.gpu.exec.Device
	}
	return p
}

// useStream records the CUDA stream that ctx names, if any, as the stream on which the caller uses the step's memory.
func (s *stepState) useStream(ctx context.Context) {
	if stream, ok := gpu.StreamOf(ctx); ok {
		s.gpu.stream = stream
	}
	s.in.x.stream, s.in.y.stream = s.gpu.stream, s.gpu.stream
}

// follow makes the step queue its GPU work on the caller's stream, until the next finishOnGPU. One wait then covers both the caller's work
// and the step's. A cancelled call must not leave work queued, so if ctx can end, follow first waits until the stream is idle.
func (s *stepState) follow(ctx context.Context) error {
	s.useStream(ctx)
	if ctx.Done() != nil {
		mark, err := s.gpu.exec.Device.Mark(s.gpu.stream)
		if err == nil {
			err = mark.Wait(ctx, s.gpuLimit())
			mark.Release()
		}
		if err != nil && err == ctx.Err() {
			return err
		} else if err != nil {
			return s.gpuError(err)
		}
	}
	s.gpu.exec.Follow(s.gpu.stream)
	return nil
}

func (s *stepState) gpuLimit() time.Duration {
	return executor.Limit(s.b.private.dispatch.port.Timeout())
}

// finishOnGPU waits for the step's own copies and kernels.
func (s *stepState) finishOnGPU() error {
	if err := s.gpu.exec.Finish(s.gpuLimit()); err != nil {
		return s.gpuError(err)
	}
	return nil
}

// gpuError handles an error of the GPU. It makes this process leave the world, unless err only means that the caller's stream cannot be
// used.
func (s *stepState) gpuError(err error) error {
	if refusesStream(err) {
		return fmt.Errorf("ep: %w", err)
	}
	return s.b.gpuFailed(err)
}

// refusesStream reports whether err means that nothing could be queued on the caller's stream, for example because it is capturing a graph.
func refusesStream(err error) bool {
	_, ok := errors.AsType[*gpu.StreamError](err)
	return ok
}

// download returns host copies of two ranges of GPU memory, which are valid until the next call. It waits for the GPU even if both are
// empty.
func (s *stepState) download(first, second []byte) (_, _ []byte, err error) {
	x := s.gpu.exec
	host, err := s.b.gpus().pinnedBuffer(x.Device, len(first)+len(second))
	if err != nil {
		return nil, nil, cmp.Or(s.finishOnGPU(), err)
	}
	x.Copy(host, first)
	x.Copy(host[len(first):], second)
	return host[:len(first)], host[len(first):], s.finishOnGPU()
}
