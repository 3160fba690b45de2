package sim

import (
	"sync"

	"github.com/serry-project/serry/device"
)

// Registry is the device.Registry of a simulated process.
type Registry struct {
	mu      sync.Mutex
	process uint64
	lastID  uint64
	regions map[device.Key]region
}

var _ device.Registry = (*Registry)(nil)

// region is registered memory with its access rights.
type region struct {
	bytes  []byte
	access device.Access
}

// NewRegistry returns an empty registry. process is part of every key, so it must differ between the processes of a simulation.
func NewRegistry(process uint64) *Registry { return &Registry{process: process} }

// Register implements device.Registry.
func (r *Registry) Register(s device.Span, access device.Access) (device.Key, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.regions == nil {
		r.regions = map[device.Key]region{}
	}
	r.lastID++
	key := device.Key{ID: r.lastID, Secret: r.process}
	r.regions[key] = region{s.Bytes, access}
	return key, nil
}

// Revoke implements device.Registry.
func (r *Registry) Revoke(key device.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.regions, key)
}

// Any reports whether match is true for the memory of some region. Checkers use it to find regions that were not revoked.
func (r *Registry) Any(match func([]byte) bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, x := range r.regions {
		if match(x.bytes) {
			return true
		}
	}
	return false
}

// serve validates a request and performs it. For a read, it fills the destination with garbage unless delivered is set.
func (r *Registry) serve(q *device.Request, delivered bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	x, known := r.regions[q.Key]
	need, size := device.RemoteRead, uint64(len(x.bytes))
	if q.Op == device.Write {
		need = device.RemoteWrite
	}
	switch {
	case !known:
		return device.ErrKey
	case x.access&need == 0:
		return device.ErrAccess
	case q.Offset > size || uint64(len(q.Local)) > size-q.Offset:
		return device.ErrRange
	case q.Op == device.Write:
		copy(x.bytes[q.Offset:], q.Local)
	case delivered:
		copy(q.Local, x.bytes[q.Offset:])
	default:
		spoil(q.Local)
	}
	return nil
}
