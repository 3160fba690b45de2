package transfer

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// DefaultStream names CUDA's legacy default stream in BatchOptions.Stream, as CU_STREAM_LEGACY does.
const DefaultStream uintptr = 1

// mark records the CUDA work that the batch must wait for: the work now in stream or, if stream is 0, in the stream of ctx. d is the GPU
// that holds the batch's local memory, or nil.
func (j *job) mark(ctx context.Context, d *gpu.Device, stream uintptr) error {
	if stream != 0 && d == nil {
		return fmt.Errorf("%w: the batch has a CUDA stream, and no local memory on a GPU; synchronise the stream first instead", ErrInvalid)
	}
	named := stream != 0
	if !named && d != nil {
		stream, named = gpu.StreamOf(ctx)
	}
	if !named {
		return nil
	}
	var err error
	j.before, err = d.Mark(stream)
	return err
}

// awaitStream waits for the CUDA work that mark has recorded, and then posts the batch.
func (j *job) awaitStream(ctx context.Context) error {
	defer j.before.Release()
	for {
		reached, err := j.before.ReachedWithin(time.Millisecond)
		if err != nil {
			return err
		}
		if reached {
			j.post()
			return nil
		}
		if time.Since(j.started) > j.timeout {
			return withLanding(fmt.Errorf("%w after %v, waiting for earlier work in its CUDA stream", ErrTimeout, j.timeout), nil)
		}
		select {
		case <-ctx.Done():
			return withLanding(contextError(ctx), nil)
		case why := <-j.stop:
			return withLanding(why, nil)
		default:
		}
	}
}
