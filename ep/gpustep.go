package ep

import (
	"context"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// Peers read only pool memory, because that outlives its owner. On one host each half of a step takes two kernels, and the host waits
// once for each:
//
//	dispatch  stage all tokens (with the FP8 cast) -> each peer unpacks its rows from them into its layout
//	combine   pack the results by source           -> each peer sums its pack
//
// The first kernel of a half runs on the caller's stream. The second runs on the group's executor, and reads the peers' memory in place.
// It finishes before the exchange's completion hop, after which the peers reuse that memory. If a loss undoes the exchange, it runs again.
//
// A rank that cannot map the memory of all its peers copies their rows first, with one read from each. To keep those copies short, the
// peers then make a pack for it in the dispatch too, which takes another kernel. Its sum reads only copies, so it runs after the exchange.

// gpuStep is the part of a stepState that is used only with Config.GPU.
type gpuStep struct {
	exec    *executor.Executor // nil: the step is in host memory, or has failed before it used the GPU
	stream  uintptr            // the caller's CUDA stream
	located bool               // Batch.Located
	routing routingLocations

	staged rowMemory // all of this rank's tokens, in packed form
	packs  rowMemory
	starts []int     // for each rank, the byte offset of its pack in packs; the last entry is the end
	pulled rowMemory // room for copies of the rows that the other ranks dispatched to this one
	from   [][]byte  // by rank: where the second kernel of the current half finds that rank's rows
	queued bool      // that kernel is queued on the group's executor, and so finishes within the exchange

	allocator gpu.Allocator       // the program's, or nil
	received  [nTensors]rowMemory // the received tensors, if they come from allocator
	borrowed  bool                // the step has taken memory from allocator

	into    Destination
	counts  []int32   // scratch for into.Counts
	weights []float32 // the weights of the received rows, in the layout PerRank

	sumWeights rowMemory          // a GPU copy of the weights that were passed to the combine; unused if they had to be copied to the host
	sumIndex   []uint32           // for each term of the sums, the index of its weight in sumWeights
	puller     *executor.Executor // the group's executor for the combine

	moves   kernels.Moves
	columns []kernels.Column
}

func (g *gpuStep) reset() {
	g.staged.put()
	g.packs.put()
	g.pulled.put()
	g.sumWeights.put()
	for i := 0; g.borrowed && i < nTensors; i++ {
		g.received[i].put()
	}
	g.allocator, g.borrowed = nil, false
	g.exec, g.located, g.queued, g.into = nil, false, false, Destination{}
}

func (g *gpuStep) pack(rank int) []byte { return g.packs.data[g.starts[rank]:g.starts[rank+1]] }

// offer writes a reference to rows in the pool into a part.
func (s *stepState) offer(mem *collectives.Blocks, dst, rows []byte) {
	if err := mem.Offer(dst, rows, s.gpu.exec.Pool); err != nil {
		_ = s.b.gpuFailed(err) // Fill cannot return an error, so the next call reports it
	}
}

// leaveCallerMemory makes sure that a step without an outcome no longer touches the caller's memory, which the caller may free after
// Release. It waits for a kernel that an unfinished exchange has started.
func (s *stepState) leaveCallerMemory() {
	s.gpu.into, s.gpu.allocator, s.form.sums, s.form.bias = Destination{}, nil, nil, [2][]byte{}
	if !s.gpu.queued {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), s.gpuLimit())
	defer cancel()
	stream, err := s.gpu.exec.Device.SharedStream(gpu.ForGroups)
	if err == nil {
		err = stream.Synchronize(ctx)
	}
	if err != nil {
		_ = s.b.gpuFailed(err) // the Buffer's next call reports it
	}
}
