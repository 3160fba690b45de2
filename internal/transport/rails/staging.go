package rails

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
)

const (
	// StagingBytes is the size of a staging buffer.
	StagingBytes = gpucopy.BufferBytes
	// trimEvery is the minimum time for which a staging buffer must be unused before it is freed.
	trimEvery = 10 * time.Second
)

// Buffer is a pinned staging buffer of a rail, through which data is copied if the user's own memory is not pinned. Pinning the user's
// memory for one transfer would cost about as much as the copy. The pin could not be cached either, because serry does not learn when that
// memory is freed.
type Buffer struct {
	Bytes []byte
	For   *gpu.Device // the GPU whose memory it stages, or nil; Bytes may be on that GPU
	rdma.Memory

	onGPU *gpu.Memory
	idle  bool // it has not been used since the last trim
}

// PinError says that memory could not be registered with an adapter.
type PinError struct{ error }

func (e PinError) Unwrap() error { return e.error }

// NewPinError returns a PinError with the error text that a peer has sent.
func NewPinError(text string) error { return PinError{errors.New(text)} }

// IsPinError reports whether err wraps a PinError.
func IsPinError(err error) bool { return errors.As(err, new(PinError)) }

func (r *Rail) register(d rdma.Domain, b []byte, remote device.Access, writable bool) (rdma.Memory, error) {
	m, err := d.Register(b, remote, writable)
	if err != nil {
		return m, PinError{fmt.Errorf("cannot register %d bytes with %s: %w", len(b), Name(r.Port), err)}
	}
	return m, nil
}

func (r *Rail) newBuffer(d rdma.Domain, size int, public bool) (b *Buffer, err error) {
	var remote device.Access
	if public {
		remote = device.RemoteRead
	}
	b = &Buffer{Bytes: make([]byte, size)}
	if b.Memory, err = r.register(d, b.Bytes, remote, true); err != nil {
		return nil, err
	}
	return b, nil
}

// Spare returns an unused staging buffer for memory of a GPU, or for host memory if that is nil. It returns nil if there is none.
func (r *Rail) Spare(d *gpu.Device) *Buffer {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.quarantine) > 0 {
		r.endQuarantine()
	}
	for i, b := range slices.Backward(r.spare) {
		if b.For == d {
			r.spare = slices.Delete(r.spare, i, i+1)
			return b
		}
	}
	return nil
}

// NewBuffer pins a new staging buffer. A buffer for GPU d is allocated on d if the rail is one of d's preferred rails, may access d
// directly, and can register the memory. Otherwise it is in host memory. NewEnd must have opened the rail.
func (r *Rail) NewBuffer(d *gpu.Device) (b *Buffer, err error) {
	if d == nil {
		return r.newBuffer(r.domain, StagingBytes, false)
	}
	b = &Buffer{For: d}
	if !r.reaches(d) {
		r.warnOfDistance(d)
	} else if b.onGPU, err = d.Create(StagingBytes); err == nil {
		b.Bytes = b.onGPU.Bytes[:StagingBytes]
		if r.set.prefer(b.Bytes)&r.Mask() != 0 {
			if b.Memory, err = r.pin(b.Bytes, d, 0, true); err == nil {
				return b, nil
			}
		}
		b.onGPU.Close()
	}
	return r.newHostBuffer(d, 0)
}

// NewBounceBuffer pins host memory that a peer reads and writes in place of the memory of GPU d. The buffer belongs to one connection, and
// is released with Free.
func (r *Rail) NewBounceBuffer(d *gpu.Device) (*Buffer, error) {
	return r.newHostBuffer(d, device.RemoteRead|device.RemoteWrite)
}

func (r *Rail) newHostBuffer(d *gpu.Device, remote device.Access) (b *Buffer, err error) {
	b = &Buffer{For: d}
	if b.Bytes, err = gpucopy.Buffer(d); err != nil {
		return nil, err
	}
	if b.Memory, err = r.pin(b.Bytes, nil, remote, true); err != nil {
		gpucopy.Release(&b.Bytes)
		return nil, err
	}
	return b, nil
}

// Put takes back a staging buffer that no request uses any more.
func (r *Rail) Put(b *Buffer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.put(b)
}

func (r *Rail) put(b *Buffer) {
	b.idle, r.spare = false, append(r.spare, b)
	if b.For == nil {
		r.trimLater()
	}
}

func (r *Rail) trimLater() {
	if r.trimmer == nil {
		r.trimmer = time.AfterFunc(trimEvery, r.trim)
	}
}

// trim frees the buffers that were not used since its last call. Those for GPUs are all kept, because allocating there is slow.
func (r *Rail) trim() {
	defer bug.Caught()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	r.trimmer = nil
	r.endQuarantine()
	r.spare = slices.DeleteFunc(r.spare, func(b *Buffer) bool {
		if b.idle {
			r.Free(b)
			return true
		}
		b.idle = b.For == nil
		if b.idle {
			r.trimLater()
		}
		return false
	})
}

// Free unpins a buffer and gives its memory back.
func (r *Rail) Free(b *Buffer) {
	r.domain.Deregister(b.Memory)
	if b.onGPU != nil {
		b.onGPU.Close()
	} else if b.For != nil {
		gpucopy.Release(&b.Bytes)
	}
}
