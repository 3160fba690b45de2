package ep

import (
	"context"

	"github.com/serry-project/serry/internal/compute/blocks"
)

// rowPath moves a step's rows in one kind of memory: [hostRows] or [gpuRows]. stepState.bind chooses it. The routing,
// the headers and the order of the sums are the same for both, and belong to the two halves.
//
// The methods are in the order of a step. Those with a context run in the program's calls. After a loss, a half's
// other methods run again.
type rowPath interface {
	// enter begins a step. invalid is what is wrong with the batch so far. After an error nothing has been sent.
	enter(ctx context.Context, invalid error) (stillInvalid, err error)
	// stage copies the tokens of a valid batch, so that the caller can reuse its memory.
	stage(in Batch, tokens int) error
	// sizeTokens chooses how each active rank gets its tokens, and sets the size of its part.
	sizeTokens(sizes []int)
	// flush waits until the tokens can be read.
	flush() error
	// putTokens writes the tokens for a rank, or a reference to them, and returns the flags of their header.
	putTokens(r int, dst []byte) (flags uint8)
	// fetchTokens starts the reads from other hosts or GPUs, if there are any. takeTokens follows it.
	fetchTokens(parts [][]byte)
	takeTokens(parts [][]byte)
	// gather returns when the received rows are in their final positions. With gpu.InStreamOrder, it and sum may
	// return once their work is queued on the caller's stream.
	gather(ctx context.Context) error

	// alloc gives m the memory for received rows or for results, which the caller will see.
	alloc(m *rowMemory, use blocks.Use, n int) error
	// keep takes over the experts' results, unless experts differs from the dispatched ids. After an error or false
	// it may be called again.
	keep(ctx context.Context, y []byte, weights []float32, experts []int64) (routed bool, err error)
	// These do for the results what the methods above do for the tokens.
	sizeResults(sizes []int)
	putResults(r int, h header, part []byte) header
	fetchResults(parts [][]byte)
	takeResults(parts [][]byte)
	// sum returns when y has the sums of a successful step.
	sum(ctx context.Context, y []byte) error

	// detach makes sure that a step without an outcome no longer touches the caller's memory.
	detach()
	// release frees what the path itself has allocated.
	release()
}
