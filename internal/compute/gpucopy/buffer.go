package gpucopy

import (
	"fmt"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// BufferBytes is the size of a staging buffer.
const BufferBytes = 1 << 20

// Buffers are never freed, because unpinning memory synchronises the GPU. Their number is the most that were in use at once.
var buffers struct {
	sync.Mutex
	idle [][]byte
}

// Buffer returns pinned host memory. It is an ordinary mapping, so sockets, process_vm_readv and RDMA adapters can use it too,
// which does not hold for all memory of cuMemHostAlloc.
func Buffer(d *gpu.Device) ([]byte, error) {
	buffers.Lock()
	if n := len(buffers.idle); n > 0 {
		defer buffers.Unlock()
		b := buffers.idle[n-1]
		buffers.idle = buffers.idle[:n-1]
		return b, nil
	}
	buffers.Unlock()
	b, err := unix.Mmap(-1, 0, BufferBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("cannot allocate a staging buffer for %v: %w", d, err)
	}
	_ = d.Pin(b) // if this fails, the driver copies through buffers of its own
	return b, nil
}

// Release takes back *b, if it is not nil, and sets it to nil. It is a Buffer or a prefix of one.
func Release(b *[]byte) {
	if *b == nil {
		return
	}
	buffers.Lock()
	defer buffers.Unlock()
	buffers.idle, *b = append(buffers.idle, (*b)[:BufferBytes]), nil
}
