package cuda_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"slices"
	"testing"

	"github.com/serry-project/serry/device/cuda"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"

	"golang.org/x/sync/errgroup"
)

// sumOnGPU sums x over all ranks, in the memory of one of this host's GPUs.
func sumOnGPU(ctx context.Context, w *pg.World, x []float32) error {
	gpus, err := cuda.Available()
	if err != nil {
		return err
	}
	gpu, err := cuda.Open(w.Rank() % gpus)
	if err != nil {
		return err
	}
	stream, err := gpu.NewStream()
	if err != nil {
		return err
	}
	defer stream.Close()
	ctx = cuda.WithStream(ctx, stream.Handle())

	host := pg.F32(x).Data
	memory, err := gpu.Alloc(len(host))
	if err != nil {
		return err
	}
	defer gpu.Free(memory)
	if err := stream.Copy(memory, host); err != nil { // only queued: all_reduce waits for it
		return err
	}
	tensor := pg.F32(cuda.As[float32](memory))
	if _, err := w.AllReduce(ctx, tensor, tensor, pg.Sum); err != nil {
		return err
	}
	return gpu.Copy(ctx, host, memory)
}

// A rank of a program that is started with serry run or torchrun.
func Example() {
	ctx := context.Background()
	cfg, err := pg.FromEnv(ctx)
	if err != nil {
		log.Fatal(err)
	}
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	x := []float32{1, float32(w.Rank())}
	if err := errors.Join(sumOnGPU(ctx, w, x), w.Leave(ctx)); err != nil {
		log.Fatal(err)
	}
	fmt.Println(x)
}

func TestGPUExample(t *testing.T) {
	gputest.Use(t)
	store := rendezvous.NewMem()
	ranks, ctx := errgroup.WithContext(t.Context())
	for rank := range 3 {
		ranks.Go(func() error {
			w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: 3, Store: store})
			if err != nil {
				return err
			}
			t.Cleanup(func() { _ = w.Close() })
			x := []float32{1, float32(rank)}
			if err := sumOnGPU(ctx, w, x); err != nil || slices.Equal(x, []float32{3, 3}) {
				return err
			}
			return fmt.Errorf("rank %d has the sums %v", rank, x)
		})
	}
	if err := ranks.Wait(); err != nil {
		t.Fatal(err)
	}
}
