package rails

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

const (
	// StagingBytes is the size of a staging buffer.
	StagingBytes = 1 << 20
	// maxSpare is how many unused staging buffers a rail keeps.
	maxSpare = 16
)

// Buffer is pinned memory of a rail, through which data is copied if the user's own memory is not pinned. Pinning that for one
// transfer would cost about as much as the copy, and the pin could not be kept: nothing tells serry when the memory is freed.
type Buffer struct {
	Bytes []byte
	rdma.Memory
}

// PinError says that memory could not be registered with an adapter.
type PinError struct{ error }

func (e PinError) Unwrap() error { return e.error }

// NewPinError returns a PinError with the text of a peer's.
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

// Spare returns an unused staging buffer, or nil.
func (r *Rail) Spare() *Buffer {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := len(r.spare)
	if n == 0 {
		return nil
	}
	b := r.spare[n-1]
	r.spare = r.spare[:n-1]
	return b
}

// NewBuffer pins a new staging buffer. The rail must have made an End.
func (r *Rail) NewBuffer() (*Buffer, error) { return r.newBuffer(r.domain, StagingBytes, false) }

// Put takes back a staging buffer that no request names any more.
func (r *Rail) Put(b *Buffer) {
	r.mu.Lock()
	keep := len(r.spare) < maxSpare
	if keep {
		r.spare = append(r.spare, b)
	}
	r.mu.Unlock()
	if !keep {
		r.domain.Deregister(b.Memory)
	}
}
