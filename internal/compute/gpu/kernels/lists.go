package kernels

import (
	"encoding/binary"

	"github.com/serry-project/serry/internal/compute/gpu"
)

var le = binary.LittleEndian

// lists stages the index lists of a kernel launch in pinned memory, and uploads them to the GPU. It holds the lists of one launch at a
// time.
type lists struct {
	device         *gpu.Device
	pool           *gpu.Pool
	host, onDevice []byte
	used           int
}

const leastListBytes = 32 << 10

// reserve empties the lists, and makes room for n bytes.
func (x *lists) reserve(n int) (err error) {
	x.used = 0
	if n <= len(x.host) {
		return nil
	}
	x.free()
	n = max(2*n, leastListBytes)
	if x.onDevice, err = x.pool.GetLasting(n); err == nil {
		x.host, err = x.device.Pinned(n)
	}
	if err != nil {
		x.free()
	}
	return err
}

// take allocates a list of n bytes, and returns its device address and the host memory to write it into. To keep lists aligned, the caller
// takes those with wider elements first.
func (x *lists) take(n int) (address uint64, b []byte) {
	at := x.used
	x.used += n
	return gpu.Address(x.onDevice) + uint64(at), x.host[at:x.used]
}

func (x *lists) add(list []byte) uint64 {
	address, b := x.take(len(list))
	copy(b, list)
	return address
}

func (x *lists) upload(b *gpu.Batch) { b.Copy(x.onDevice[:x.used], x.host[:x.used]) }

func (x *lists) free() {
	if x.host != nil {
		x.device.FreePinned(x.host)
	}
	if x.onDevice != nil {
		x.pool.Put(x.onDevice)
	}
	x.host, x.onDevice = nil, nil
}
