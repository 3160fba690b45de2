package mooncake

import (
	"fmt"
	"sync"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/transfer"
)

// sizeClass is the size of Mooncake's smallest managed buffer. Allocate rounds sizes up to a multiple of it, because programs rely on that
// extra room.
const sizeClass = 8192

// managed holds the buffers from Engine.Allocate, keyed by address. mu guards the map.
type managed struct {
	mu      sync.Mutex
	buffers map[uint64][]byte
}

// Allocate returns the address of new, registered memory. It lasts until Free or Close.
func (e *Engine) Allocate(size uint64) (uint64, error) {
	b, err := transfer.Alloc(int((min(max(size, 1), maxAddress) + sizeClass - 1) / sizeClass * sizeClass))
	if err != nil {
		return 0, err
	}
	addr := cma.Addr(b)
	e.managed.mu.Lock()
	defer e.managed.mu.Unlock()
	if err := e.Register([]uint64{addr}, []uint64{uint64(len(b))}); err != nil {
		_ = transfer.Free(b)
		return 0, err
	}
	if e.managed.buffers == nil {
		e.managed.buffers = map[uint64][]byte{}
	}
	e.managed.buffers[addr] = b
	return addr, nil
}

// Free unregisters and releases a result of Allocate.
func (e *Engine) Free(addr uint64) error {
	e.managed.mu.Lock()
	defer e.managed.mu.Unlock()
	b := e.managed.buffers[addr]
	if b == nil {
		return fmt.Errorf("%w: %#x is not the address of a managed buffer", ErrInvalid, addr)
	}
	delete(e.managed.buffers, addr)
	defer func() { _ = transfer.Free(b) }()
	return e.Unregister([]uint64{addr})
}

// close frees all buffers. The engine's transfers must have ended.
func (m *managed) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, b := range m.buffers {
		_ = transfer.Free(b)
	}
	m.buffers = nil
}
