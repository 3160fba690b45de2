package gpucopy

import (
	"fmt"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// BufferBytes is the size of a staging buffer.
const BufferBytes = 1 << 20

// buffers holds the idle staging buffers. They are never freed, because unpinning memory synchronises the GPU, so their number is the peak
// number in use at once.
var buffers struct {
	sync.Mutex
	idle [][]byte
}

// Buffer returns a staging buffer of pinned host memory. It is an ordinary mapping, so sockets, process_vm_readv and RDMA adapters can use
// it too, which is not true of all memory from cuMemHostAlloc.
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

// Release keeps *b for reuse, and sets it to nil. *b must be nil, a result of Buffer, or a prefix of one.
func Release(b *[]byte) {
	if *b == nil {
		return
	}
	buffers.Lock()
	defer buffers.Unlock()
	buffers.idle, *b = append(buffers.idle, (*b)[:BufferBytes]), nil
}
