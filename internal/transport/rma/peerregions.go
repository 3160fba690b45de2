package rma

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
)

// peerBackoff is how long two GPUs stage through host memory after peer access has failed, which a lack of memory can cause.
const peerBackoff = 30 * time.Second

func legacyIPC() bool {
	on, _ := knob.CUDALegacyIPC.Get()
	return on
}

// peerRegions is what a peer lane knows of the target's regions and GPUs. Only the lane's goroutine changes it.
type peerRegions struct {
	mu     sync.Mutex // held to change known, and by other goroutines to read it
	known  map[regionOnGPU]*peerRegion
	barred map[gpuPair]time.Duration // the time until which each pair must not use peer copies
}

// regionOnGPU identifies a slot of the target's table (Key.ID) as seen from one local GPU.
type regionOnGPU struct {
	slot  uint64
	local *gpu.Device
}

// gpuPair is a local GPU and the UUID of one of the target's.
type gpuPair struct {
	local  *gpu.Device
	remote [16]byte
}

// peerRegion is a peer lane's cached description of a target's region. It implements gpu.View.
type peerRegion struct {
	description
	lane   *peerLane
	secret uint64

	// Set only if the region is read in place:
	mapping       *peerMapping
	bytes         []byte
	readSucceeded atomic.Bool // the lane has read from the mapping successfully
}

// find returns the cached region of a key, or nil if the target must be asked to describe it.
func (x *peerRegions) find(k device.Key, local *gpu.Device) *peerRegion {
	if r := x.known[regionOnGPU{k.ID, local}]; r != nil && r.secret == k.Secret {
		return r
	}
	return nil
}

// add caches a description, which replaces that of an earlier key with the same slot.
func (x *peerRegions) add(l *peerLane, k device.Key, local *gpu.Device, about description) *peerRegion {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.known == nil {
		x.known, x.barred = map[regionOnGPU]*peerRegion{}, map[gpuPair]time.Duration{}
	}
	r := x.known[regionOnGPU{k.ID, local}]
	if r != nil && r.mapping != nil {
		r.mapping.release()
		r = nil // do not reuse it, because a caller of ViewGPU may still hold it
	}
	if r == nil {
		r = new(peerRegion)
		x.known[regionOnGPU{k.ID, local}] = r
	}
	*r = peerRegion{description: about, lane: l, secret: k.Secret}
	return r
}

// open maps the region if it can be read in place. m is the message that described it. After an error the region is staged instead.
func (r *peerRegion) open(local *gpu.Device, m *peerMessage) (err error) {
	switch remote := r.lane.remote; r.placement {
	case shared:
		r.mapping, err = remote.imports.acquire(&remote.pool, local, &r.description, m)
	case legacy:
		var memory *gpu.Memory
		if memory, err = local.OpenIPC(r.handle); err == nil {
			r.mapping = newPeerMapping(memory)
		}
	}
	switch {
	case r.mapping == nil:
		return err
	case uint64(len(r.mapping.Bytes)) < r.total:
		return errors.New("the mapping is shorter than the peer has said")
	}
	r.bytes = r.mapping.Bytes[r.offset:][:r.size]
	return nil
}

func (x *peerRegions) free() {
	x.mu.Lock()
	known := x.known
	x.known = nil
	x.mu.Unlock()
	for _, r := range known {
		if r.mapping != nil {
			r.mapping.release()
		}
	}
}

// ViewGPU returns the source of a read as mapped on the GPU local, so that the caller can enqueue the copy itself, together with other
// work. The View is nil unless an earlier read through a queue has mapped that memory. Any goroutine may call it.
func (r *Remote) ViewGPU(local *gpu.Device, read *device.Request) ([]byte, gpu.View) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.pool.lanes {
		if peer, ok := l.carrier.(*peerLane); ok {
			if from := peer.regions.hold(local, read); from != nil {
				return from.bytes[read.Offset:][:len(read.Local)], from
			}
		}
	}
	return nil, nil
}

// hold retains the mapping of the region that a read names, or returns nil.
func (x *peerRegions) hold(local *gpu.Device, read *device.Request) *peerRegion {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.find(read.Key, local)
	if r == nil || !r.readSucceeded.Load() || r.placement != shared ||
		region.Check(r.size, r.access, read.Offset, uint64(len(read.Local)), device.RemoteRead) != nil {
		return nil
	}
	r.mapping.retain()
	return r
}

// Release implements gpu.View.
func (r *peerRegion) Release(bytes int) (valid bool) {
	r.mapping.release()
	if r.lane.revoked() {
		return false
	}
	r.lane.remote.mu.Lock()
	defer r.lane.remote.mu.Unlock()
	r.lane.path.bytes[device.Read] += uint64(bytes)
	return true
}
