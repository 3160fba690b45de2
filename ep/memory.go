package ep

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
)

// memory is where a Buffer keeps rows, and which peers can read them there. The allocators are nil if the Group is the
// caller's own implementation.
type memory struct {
	dispatch, combine *collectives.Blocks // for the rows that peers read in each half
	own               *collectives.Blocks // for received rows and sums; if nil, those are on the Go heap
	readers           route.Ranks         // the ranks whose headers have shown that they can read this rank's memory

	onGPUs    *gpus // see gpus
	peerReads peerReads
	locator   gpu.Locator // for one call at a time
}

// noteReader records whether a rank can read rows straight from this rank's memory. It cannot if its program has wrapped the Group in a
// type of its own, which hides the shared memory.
func (m *memory) noteReader(r int, h *header) {
	if h.onGPU() {
		m.peerReads.noteHeader(r, h)
	}
	if h.flags&flagReads != 0 {
		m.readers.Add(r)
	} else {
		m.readers.Del(r)
	}
}

// readsInPlace reports whether rank r should read its rows from this rank's memory, instead of getting a copy in its part. inline and
// shared are the sizes of the part in the two forms.
func (m *memory) readsInPlace(r int, from *collectives.Blocks, inline, shared int) bool {
	return from != nil && inline > shared && m.readers.Has(r) && (from.Local(r) || !from.Inline(inline))
}

func (m *memory) close() {
	if m.onGPUs != nil {
		m.onGPUs.close()
	}
}

// rowMemory is memory for rows, which is valid from a call of get until put. It is either a block of shared memory, or private memory that
// is kept for the next step.
type rowMemory struct {
	data    []byte
	block   *blocks.Block
	pool    *blocks.Pool
	private []uint64
	owners  *atomic.Int32 // reference count after share; the last owner frees the block

	onGPU   *executor.Pool // set if data is GPU memory: the pool that it came from; data's capacity is the whole allocation
	stream  uintptr        // the CUDA stream on which the caller uses the memory
	exposed bool           // the caller has been given the memory, so its stream may still use it after put

	lender gpu.Allocator // set if data is GPU memory from the program's allocator
}

// get sets data to n uninitialised bytes, in private memory if from is nil. Shared memory must be committed before it is used.
func (m *rowMemory) get(from *collectives.Blocks, use blocks.Use, n int) (err error) {
	m.put()
	switch {
	case n == 0:
	case from == nil:
		m.private = grow(m.private, (n+7)/8)
		m.data = bytesOf(m.private)[:n:n]
	default:
		if m.block, err = from.Get(use, n); err == nil {
			m.pool, m.data = from.Pool, m.block.Data[:n:n]
		}
	}
	return err
}

// getOnGPU sets data to n bytes of GPU memory with undefined contents.
func (m *rowMemory) getOnGPU(pool *executor.Pool, n int, shown bool) (err error) {
	m.put()
	m.data, err = pool.Alloc(n)
	if m.data != nil {
		pool.Retain()
		m.onGPU, m.exposed = pool, shown
	}
	return err
}

// commit gives the n bytes at offset off physical memory, so that they can be used.
func (m *rowMemory) commit(off, n int) error {
	if m.block == nil {
		return nil
	}
	return m.block.Commit(off, n)
}

// alloc calls get, and commits all of the memory.
func (m *rowMemory) alloc(from *collectives.Blocks, use blocks.Use, n int) error {
	if err := m.get(from, use, n); err != nil {
		return err
	}
	return m.commit(0, n)
}

// How long awaitReaders polls without sleeping. The shortest sleep takes about as long as a step of one token.
const (
	readersSpinOnOwnCore    = 300 * time.Microsecond
	readersSpinOnSharedCore = 30 * time.Microsecond
)

// neverWoken is the futex word of short sleeps.
var neverWoken atomic.Uint32

// awaitReaders implements Handle.AwaitReaders. The readers are adding up their own sums, so they finish at about the same time as this
// rank. They wake nobody when they do, so this polls. Yielding would lose the core for a whole time slice on a busy host, and
// time.Sleep can take a millisecond.
func (m *rowMemory) awaitReaders(spin, limit time.Duration) bool {
	if m.block == nil {
		return true
	}
	for start := time.Now(); !m.pool.Unread(m.block); {
		switch waited := time.Since(start); {
		case waited > limit:
			return false
		case waited > spin:
			_, _ = host.FutexWait(&neverWoken, 0, waited/8)
		}
	}
	return true
}

func (m *rowMemory) put() {
	switch {
	case m.lender != nil:
		m.lender.Free(m.data)
	case m.block == nil && m.onGPU == nil, m.owners != nil && m.owners.Add(-1) > 0:
	case m.block != nil:
		m.pool.Put(m.block)
	case m.exposed:
		m.onGPU.FreeAfter(m.data, m.stream)
		m.onGPU.Release()
	default:
		m.onGPU.Free(m.data)
		m.onGPU.Release()
	}
	m.data, m.block, m.owners, m.onGPU, m.lender = nil, nil, nil, nil, nil
}

// putBehind is put for GPU memory that work on the caller's stream may still use.
func (m *rowMemory) putBehind(stream uintptr) {
	if m.onGPU != nil {
		m.onGPU.FreeBehind(m.data, stream)
		m.onGPU.Release()
		m.onGPU = nil
	}
	m.put()
}

// share adds an owner to the block, and returns the function with which that owner releases it.
func (m *rowMemory) share() (put func()) {
	if m.owners == nil {
		m.owners = new(atomic.Int32)
		m.owners.Store(1)
	}
	m.owners.Add(1)
	other := *m
	return other.put
}

// startsAt reports whether b starts at the first byte of this memory.
func (m *rowMemory) startsAt(b []byte) bool {
	return len(b) > 0 && len(m.data) > 0 && &b[0] == &m.data[0]
}

// outOfMemory reports whether err means that the host had no memory, or that the limit on shared memory was reached.
func outOfMemory(err error) bool {
	return err != nil && (errors.Is(err, host.ErrNoMemory) || errors.As(err, new(*collectives.ErrNoRoom)))
}

// grow returns s with length n, its contents undefined.
func grow[T any](s []T, n int) []T {
	if cap(s) >= n {
		return s[:n]
	}
	return make([]T, n, n+n/4)
}
