package tcpproto

import (
	"io"
	"net"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
)

// moveStaged sends or receives size bytes of GPU memory on a connection, in chunks, through a pinned buffer. For each chunk it calls
// access, which copies between that buffer and the GPU memory at the given offset.
func moveStaged(c io.ReadWriter, d *gpu.Device, receive bool, size uint64, access func(staged []byte, offset uint64) error) error {
	buffer, err := gpucopy.Buffer(d)
	defer gpucopy.Release(&buffer)
	for at := uint64(0); at < size && err == nil; at += gpucopy.BufferBytes {
		b := buffer[:min(size-at, gpucopy.BufferBytes)]
		if receive {
			_, err = io.ReadFull(c, b)
		}
		if err == nil {
			err = access(b, at)
		}
		if err == nil && !receive {
			_, err = c.Write(b)
		}
	}
	return err
}

// copyStaged copies from staged to memory of a GPU, or the other way.
func copyStaged(c *gpucopy.Copier, d *gpu.Device, toGPU bool, memory, staged []byte) error {
	if toGPU {
		c.Copy(d, memory, staged)
	} else {
		c.Copy(d, staged, memory[:len(staged)])
	}
	return c.Wait()
}

// moveGPU sends or receives a request's local memory, which is on a GPU.
func (r *Request) moveGPU(c io.ReadWriter, receive bool) error {
	var copier gpucopy.Copier
	return moveStaged(c, r.GPU, receive, uint64(len(r.Local)), func(staged []byte, at uint64) error {
		return copyStaged(&copier, r.GPU, receive, r.Local[at:], staged)
	})
}

// gpuOf returns the GPU that holds a region, or nil.
func (t *Target) gpuOf(key device.Key) *gpu.Device {
	t.table.RLock()
	defer t.table.RUnlock()
	if !t.table.Valid(key) {
		return nil
	}
	return t.table.GPU(key)
}

// moveGPU is like move, for a region on a GPU.
func (t *Target) moveGPU(c net.Conn, d *gpu.Device, key device.Key, offset, size uint64, need device.Access) error {
	var copier gpucopy.Copier
	_ = c.SetDeadline(time.Now().Add(t.stall))
	return moveStaged(c, d, need == device.RemoteWrite, size, func(staged []byte, at uint64) error {
		_ = c.SetDeadline(time.Now().Add(t.stall))
		t.table.RLock()
		defer t.table.RUnlock()
		memory, err := t.table.Resolve(key, offset+at, uint64(len(staged)), need)
		if err != nil {
			return err
		}
		return copyStaged(&copier, d, need == device.RemoteWrite, memory, staged)
	})
}
