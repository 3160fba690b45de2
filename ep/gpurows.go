package ep

import (
	"context"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// Peers read only pool memory, because that outlives its owner. On one host each half of a step takes two kernels, and the host waits
// at most once for each:
//
//	dispatch  stage all tokens (with the FP8 cast) -> each peer unpacks its rows from them into its layout
//	combine   pack the results by source           -> each peer sums its pack
//
// The first kernel of a half runs on the caller's stream. The second runs on the group's executor, and reads the peers' memory in place.
// It finishes before the exchange's completion hop, after which the peers reuse that memory. If a loss undoes the exchange, it runs again.
//
// A rank that cannot map the memory of all its peers copies their rows first, with one read from each. To keep those copies short, the
// peers then make a pack for it in the dispatch too, which takes another kernel. Its sum reads only copies, so it runs after the exchange.

// gpuRows is the rowPath for Config.GPU.
type gpuRows struct {
	step   *stepState
	exec   *executor.Executor // nil if the step has failed before it used the GPU
	stream uintptr            // the caller's CUDA stream

	staged rowMemory // all of this rank's tokens, in packed form
	packs  rowMemory
	starts []int     // for each rank, the byte offset of its pack in packs; the last entry is the end
	pulled rowMemory // room for copies of the rows that the other ranks dispatched to this one
	from   [][]byte  // by rank: where the second kernel of the current half finds that rank's rows
	queued bool      // that kernel is queued on the group's executor, and so finishes within the exchange

	allocator gpu.Allocator       // the program's, or nil
	received  [nTensors]rowMemory // the received tensors, if they come from allocator
	borrowed  bool                // the step has taken memory from allocator

	counts  []int32   // scratch for Destination.Counts
	weights []float32 // the weights of the received rows, in the layout PerRank

	sumWeights rowMemory          // a GPU copy of the weights that were passed to the combine; unused if they had to be copied to the host
	sumIndex   []uint32           // for each term of the sums, the index of its weight in sumWeights
	puller     *executor.Executor // the group's executor for the combine

	moves   kernels.Moves
	columns []kernels.Column

	gpuRelay
}

func (g *gpuRows) bind(s *stepState) {
	g.step, g.from, g.relayBlocks = s, make([][]byte, s.b.size), make([][]byte, s.b.size)
	g.pullAgain, g.add = g.pullFromRelays, g.addHostSums
}

func (g *gpuRows) alloc(m *rowMemory, _ blocks.Use, n int) error {
	if g.exec == nil {
		return g.step.knownErr()
	}
	return m.getOnGPU(g.exec.Pool, n, true)
}

func (g *gpuRows) release() {
	g.copies.put()
	g.staged.put()
	g.packs.put()
	g.pulled.put()
	g.sumWeights.put()
	for i := 0; g.borrowed && i < nTensors; i++ {
		g.received[i].put()
	}
	g.exec, g.allocator, g.borrowed, g.queued = nil, nil, false, false
}

func (g *gpuRows) pack(rank int) []byte { return g.packs.data[g.starts[rank]:g.starts[rank+1]] }

// offer writes a reference to rows in the pool into a part.
func (g *gpuRows) offer(mem *collectives.Blocks, dst, rows []byte) {
	if err := mem.Offer(dst, rows, g.exec.Pool); err != nil {
		_ = g.step.b.gpuFailed(err) // Fill cannot return an error, so the next call reports it
	}
}

// detach waits for a kernel that an unfinished exchange has started.
func (g *gpuRows) detach() {
	g.allocator = nil
	if !g.queued {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), g.gpuLimit())
	defer cancel()
	stream, err := g.exec.Device.SharedStream(gpu.ForGroups)
	if err == nil {
		err = stream.Synchronize(ctx)
	}
	if err != nil {
		_ = g.step.b.gpuFailed(err) // the Buffer's next call reports it
	}
}
