package collectives

import (
	"errors"
	"sync"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// gpus holds a group's executors and registered memory on the GPUs that it has used. It is owned by the driver.
type gpus struct {
	executors []*executor.Executor
	offered   []*executor.Pool // the pools whose memory peers may read; they are kept alive while that memory is registered

	// Registering or importing GPU memory is slow, so the pool's allocations stay registered from one operation to the next. Their keys are
	// revoked when the version changes or a cut undoes an operation. An evicted rank can then no longer read them.
	chunks exports
	epoch  uint64

	releasing sync.Mutex
}

func (g *gpus) executor(d *gpu.Device) (*executor.Executor, error) {
	for _, x := range g.executors {
		if x.Device == d {
			return x, x.Err()
		}
	}
	x, err := executor.New(&executor.Process, d)
	if err == nil {
		g.executors = append(g.executors, x)
	}
	return x, err
}

// describe appends the extent of b, which lies in the pool, to list.
func (g *gpus) describe(c *common, o *Op, list, b []byte) ([]byte, error) {
	if g.epoch != o.Ver.Epoch {
		g.chunks.revoke()
		g.epoch = o.Ver.Epoch
	}
	o.remote.lender, o.remote.lentIn = g, g.epoch
	chunk, _ := gpu.Owner(b)
	if chunk == nil {
		return list, errors.New("the GPU memory of the group has been freed")
	}
	return g.chunks.describe(c, list, b, chunk.Bytes)
}

// fence revokes the keys that were handed out in a version, so that no peer can read that memory any more.
func (g *gpus) fence(epoch uint64) {
	if g.epoch == epoch {
		g.chunks.revoke()
	}
}

// ReleaseGPUs frees what the group holds on GPUs, and may wait for their work. No operation may run any more. Several goroutines
// may call it.
func (c *Comm) ReleaseGPUs() { c.paths.gpu.gpus.release() }

func (g *gpus) release() {
	g.releasing.Lock()
	defer g.releasing.Unlock()
	g.chunks.revoke()
	for _, x := range g.executors {
		x.Close()
	}
	for _, p := range g.offered {
		p.Release()
	}
	g.executors, g.offered = nil, nil
}
