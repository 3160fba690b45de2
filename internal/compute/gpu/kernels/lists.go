package kernels

import (
	"encoding/binary"

	"github.com/serry-project/serry/internal/compute/gpu"
)

var le = binary.LittleEndian

// listBytes is the size of the longest lists that fit in a kernel's parameter. It mirrors kListBytes in rows.cu.
const listBytes = 3328

// listParams tells a kernel where its lists are. It ends the parameter, and its layout must match Lists in rows.cu.
type listParams struct {
	address uint64
	bytes   [listBytes]byte
}

// lists stages the index lists of a kernel launch in pinned memory, and passes them to the kernel. It holds the lists of one launch at a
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

// take allocates a list of n bytes, and returns its offset and the host memory to write it into. To keep lists aligned, the caller
// takes those with wider elements first.
func (x *lists) take(n int) (offset uint32, b []byte) {
	at := x.used
	x.used += n
	return uint32(at), x.host[at:x.used]
}

func (x *lists) add(list []byte) uint32 {
	offset, b := x.take(len(list))
	copy(b, list)
	return offset
}

// pass puts the lists into a kernel's parameter if they fit, and otherwise queues their upload.
func (x *lists) pass(b *gpu.Batch, p *listParams) {
	if x.used <= listBytes {
		p.address = 0
		copy(p.bytes[:], x.host[:x.used])
		return
	}
	p.address = gpu.Address(x.onDevice)
	b.Copy(x.onDevice[:x.used], x.host[:x.used])
}

func (x *lists) free() {
	if x.host != nil {
		x.device.FreePinned(x.host)
	}
	if x.onDevice != nil {
		x.pool.Put(x.onDevice)
	}
	x.host, x.onDevice = nil, nil
}
