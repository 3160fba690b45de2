package elastic

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// gpuOrder orders the Manager's access to Config.Arrays behind the work that the program has queued on their GPU.
// Without a device, all its methods do nothing.
type gpuOrder struct {
	device *gpu.Device
	stream uintptr       // that of the latest New or Sync; only the Manager's goroutine uses it
	limit  time.Duration // for the waits of that goroutine, and for a load
}

// deviceOf returns the GPU that has some of the arrays, or nil.
func deviceOf(layers [][][]byte) (found *gpu.Device, _ error) {
	gpu.Probe()
	for layer, arrays := range layers {
		for i, array := range arrays {
			d, err := gpu.Locate(array)
			switch {
			case err != nil:
				return nil, fmt.Errorf("array %d of layer %d: %w", i, layer, err)
			case d == nil:
			case found != nil && d != found:
				return nil, fmt.Errorf("array %d of layer %d is on %v, and another on %v: want one GPU", i, layer, d, found)
			default:
				found = d
			}
		}
	}
	return found, nil
}

// requireHost refuses a result of Config.Load or Config.Alloc that is on a GPU, where Free would not be ordered.
func requireHost(b []byte) error {
	if gpu.StartsOnDevice(b) {
		return errors.New("its memory is on a GPU, which needs Config.Arrays in place of Load and Alloc")
	}
	return nil
}

// follow takes the stream of a call.
func (o *gpuOrder) follow(ctx context.Context) {
	if o.device != nil {
		o.stream, _ = gpu.StreamOf(ctx)
	}
}

// mark returns the present end of a stream.
func (o *gpuOrder) mark(stream uintptr) (gpu.Mark, error) {
	if o.device == nil {
		return gpu.Mark{}, nil
	}
	return o.device.Mark(stream)
}

// await waits for the work that is on a stream now.
func (o *gpuOrder) await(stream uintptr) error {
	mark, err := o.mark(stream)
	if err != nil {
		return err
	}
	defer mark.Release()
	return mark.Wait(context.Background(), o.limit)
}

// outwait waits in the background, where no limit is needed: a GPU that hangs also stops this rank's steps.
func outwait(ctx context.Context, mark gpu.Mark) error {
	defer mark.Release()
	return mark.Wait(ctx, math.MaxInt64)
}
