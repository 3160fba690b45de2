package gpu

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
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

// Free frees memory from Alloc. It may wait for all work on the GPU.
func (d *Device) Free(b []byte) {
	if cap(b) > 0 {
		_ = d.do(opFree, Address(b))
	}
}

// Pinned allocates page-locked host memory. Copies and kernels of every GPU reach it at its host address.
func (d *Device) Pinned(n int) ([]byte, error) { return d.allocate(opAllocHost, n) }

// FreePinned frees memory from Pinned. It waits for all work on the GPU, for at most freeTimeout.
func (d *Device) FreePinned(b []byte) {
	if cap(b) > 0 {
		d.freeWhenIdle(opFreeHost, b)
	}
}

const freeTimeout = 2 * time.Second

// freeWhenIdle makes a driver call that frees b once all work on the GPU has ended. The program's own kernels may never end, so
// after freeTimeout the call continues in the background.
func (d *Device) freeWhenIdle(o op, b []byte) {
	done := make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(done)
		_ = d.do(o, Address(b))
	}()
	select {
	case <-done:
	case <-time.After(freeTimeout):
	}
}

// Pin locks host memory for the copies of every GPU. It fails if a part of b is pinned already.
func (d *Device) Pin(b []byte) error { return d.do(opPin, fixedAddress(b), uint64(len(b))) }

// Unpin undoes Pin. It may wait for all work on the GPU.
func (d *Device) Unpin(b []byte) { _ = d.do(opUnpin, Address(b)) }
