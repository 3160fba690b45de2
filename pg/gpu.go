package pg

import (
	"context"
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// withStream returns the call with the CUDA stream that ctx names, unless the call has a stream already.
func withStream(ctx context.Context, call collectives.Call) collectives.Call {
	if call.Stream == 0 && !call.Host {
		call.Stream, _ = gpu.StreamOf(ctx)
	}
	return call
}

// gpuFailed takes this process out of the world, so that the other ranks go on without waiting for a timeout. It returns the
// error that all calls give from now on.
func (p *process) gpuFailed(cause error) error {
	p.abort("its GPU has failed: "+cause.Error(), fmt.Errorf("%w: rank %d has left because its GPU has failed: %w", ErrClosed, p.rank, cause))
	return p.overErr()
}

// leaveIfSticky returns err, unless err means that the GPU can no longer be used. In that case it calls gpuFailed, and returns its error.
func (g *groupCore) leaveIfSticky(err error) error {
	if errors.Is(err, gpu.ErrSticky) {
		return g.proc.gpuFailed(err)
	}
	return err
}

// failOnGPUError takes this process out of the world, and fails all operations of the group.
func (p *pipeline) failOnGPUError(cause error) { p.shutDown(p.proc.gpuFailed(cause)) }

// releaseGPUsLater frees the GPU memory of a closed group on another goroutine. Freeing may wait for the program's kernels, and the event
// loop must not wait.
func (g *Group) releaseGPUsLater() {
	if gpu.Loaded() {
		g.proc.ground.Go(func() {
			defer g.proc.guard()
			g.messages.box.ReleaseGPUs()
			g.comm.ReleaseGPUs()
		})
	}
}

// releaseGPUs frees the GPU memory of a world that has ended. It skips a group whose driver is stuck in a callback.
func (w *World) releaseGPUs() {
	if !gpu.Loaded() {
		return
	}
	for _, g := range w.groups.all() {
		g.messages.box.ReleaseGPUs()
		g.driver.releaseGPUs()
	}
}

// releaseGPUs fails the operations of a world that has ended, and frees their GPU memory. It gives up if the driver keeps the progress
// lock for releaseTimeout.
func (d *driver) releaseGPUs() {
	ctx, cancel := context.WithTimeout(context.Background(), releaseTimeout)
	defer cancel()
	release := func() {
		d.pipe.failAll(d.proc.overErr())
		d.comm.ReleaseGPUs()
	}
	for ctx.Err() == nil && !d.ifIdle(release) {
		d.proc.ground.Await(ctx, abortPoll)
	}
}
