package ep

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// If the program offers its allocator, as torch does, a step borrows from it the GPU memory that no peer reads. The work that is on the
// caller's stream may still use such memory, so the step must wait for that stream before its own writes to it.

// loadKernels loads the kernels for a Buffer on a GPU, so that its first step does not wait for all work on that GPU.
func loadKernels(c *Config) error {
	if !c.GPU {
		return nil
	}
	d, err := gpu.Open(c.Device)
	if err == nil {
		err = kernels.Load(d)
	}
	if err != nil {
		return fmt.Errorf("ep: Config.GPU is set: %w", err)
	}
	return nil
}

// borrow gives m n bytes of the program's memory, and reports whether there was so much.
func (g *gpuRows) borrow(m *rowMemory, n int) bool {
	m.put()
	if n == 0 {
		return true
	}
	m.data = g.allocator.Alloc(g.exec.Device, n, g.stream)
	if m.data != nil {
		m.lender, g.borrowed = g.allocator, true
	}
	return m.data != nil
}

// borrowTable takes each received tensor from the program, as an allocation of its own.
func (g *gpuRows) borrowTable(f *format, rows int) (t table, _ error) {
	for i, size := range f {
		if i == tensorWeights { // they stay on the host
			continue
		}
		if !g.borrow(&g.received[i], rows*size) {
			return table{}, fmt.Errorf("the program's allocator has no %d bytes on %v: %w", rows*size, g.exec.Device, gpu.ErrOutOfMemory)
		}
		t[i] = g.received[i].data
	}
	return t, nil
}

// roomForCopies gives m n bytes for copies of the peers' rows. If mayBorrow is set, it prefers the program's memory to growing the pool.
func (g *gpuRows) roomForCopies(m *rowMemory, n int, mayBorrow bool) error {
	m.put()
	if mayBorrow && !g.exec.HasRoom(n) && g.borrow(m, n) {
		return nil
	}
	return m.getOnGPU(g.exec.Pool, n, false)
}

// mayBorrowForCopies reports whether the program's memory will do for copies of the peers' rows. Between hosts the pool is better, because
// it is registered with the RDMA adapters.
func (g *gpuRows) mayBorrowForCopies() bool {
	return g.allocator != nil && g.step.b.onOneHost(g.step.active)
}

// awaitBorrowed waits until the caller's stream has finished with the memory that the dispatch has borrowed.
func (g *gpuRows) awaitBorrowed() error {
	if !g.borrowed {
		return nil
	}
	mark, err := g.exec.Device.Mark(g.stream)
	if err != nil {
		return err
	}
	defer mark.Release()
	return mark.Wait(context.Background(), g.gpuLimit())
}
