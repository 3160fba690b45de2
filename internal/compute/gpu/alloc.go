package gpu

import (
	"fmt"
	"math/bits"
	"slices"
	"sync"
)

// maxBytes bounds an allocation, so that rounding its size cannot overflow.
const maxBytes = 1 << 46

func checkSize(n int) error {
	if n <= 0 || uint64(n) > maxBytes {
		return fmt.Errorf("cannot allocate %d bytes of GPU memory", n)
	}
	return nil
}

func (d *Device) allocate(o op, n int) ([]byte, error) {
	if err := checkSize(n); err != nil {
		return nil, err
	}
	r, err := d.call(o, nil, uint64(n))
	if err != nil {
		return nil, fmt.Errorf("allocating %d bytes: %w", n, err)
	}
	return Bytes(r.v[0], n), nil
}

// Alloc allocates device memory as cudaMalloc does. It cannot be shared safely with other processes.
func (d *Device) Alloc(n int) ([]byte, error) { return d.allocate(opAlloc, n) }

// Free frees memory from Alloc. It waits for all work on the GPU, and meanwhile blocks all other driver calls in the context.
func (d *Device) Free(b []byte) {
	if cap(b) > 0 {
		_ = d.do(opFree, Address(b))
	}
}

// Pinned returns n bytes of uninitialized page-locked host memory. Copies and kernels on every GPU can access it at its host address.
func (d *Device) Pinned(n int) (_ []byte, err error) {
	if err := checkSize(n); err != nil {
		return nil, err
	}
	b := d.sparePinned.take(n)
	if b == nil {
		// Sizes are rounded up to a power of two, so that all the buffers that a caller has outgrown are together smaller than its latest
		// one.
		b, err = d.allocate(opAllocHost, 1<<bits.Len(uint(n-1)))
	}
	if err != nil {
		return nil, err
	}
	return b[:n], nil
}

// FreePinned keeps memory from Pinned for reuse by a later call of Pinned. No pending work may use the memory.
func (d *Device) FreePinned(b []byte) { d.sparePinned.put(b) }

// Pin page-locks host memory for copies by any GPU, until the process ends. It fails if a part of b is pinned already.
func (d *Device) Pin(b []byte) error { return d.do(opPin, fixedAddress(b), uint64(len(b))) }

// KernelsReach reports whether d's kernels can access b at its host address. b must have been
// passed to Pin, which may have failed. Some systems map such memory at another address.
func (d *Device) KernelsReach(b []byte) bool {
	return d.features&canUseHostPointers != 0 && IsPinned(b)
}

// spares keeps released allocations for reuse, because freeing one makes the driver wait for all work on the GPU. It is safe for concurrent
// use.
type spares struct {
	mu   sync.Mutex
	idle [][]byte // sorted by length
}

func (s *spares) search(n int) int {
	i, _ := slices.BinarySearchFunc(s.idle, n, func(b []byte, n int) int { return len(b) - n })
	return i
}

// take returns the smallest allocation of at least n bytes, or nil.
func (s *spares) take(n int) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := s.search(n)
	if i == len(s.idle) {
		return nil
	}
	b := s.idle[i]
	s.idle = slices.Delete(s.idle, i, i+1)
	return b
}

// put adds a whole allocation, which starts at b and is cap(b) bytes long. b may be nil.
func (s *spares) put(b []byte) {
	if cap(b) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.idle = slices.Insert(s.idle, s.search(cap(b)), b[:cap(b)])
}
