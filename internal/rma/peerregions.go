package rma

import (
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/knob"
)

// peerBackoff is how long two GPUs stage through host memory after peer access has failed, which a lack of memory can cause.
const peerBackoff = 30 * time.Second

func legacyIPC() bool {
	on, _ := knob.CUDALegacyIPC.Get()
	return on
}

// peerRegions is what a peer lane knows of the target's regions and GPUs.
type peerRegions struct {
	known  map[regionOnGPU]*peerRegion
	barred map[gpuPair]time.Duration // until then
}

type regionOnGPU struct {
	slot  uint64
	local *gpu.Device
}

type gpuPair struct {
	local  *gpu.Device
	remote [16]byte
}

type peerRegion struct {
	description
	secret uint64
	bytes  []byte // its mapping, if it is read in place
	unmap  func()
}

// find returns nil if the key must be described.
func (x *peerRegions) find(k device.Key, local *gpu.Device) *peerRegion {
	if r := x.known[regionOnGPU{k.ID, local}]; r != nil && r.secret == k.Secret {
		return r
	}
	return nil
}

// add keeps a description in place of that of the slot's earlier key.
func (x *peerRegions) add(k device.Key, local *gpu.Device, about description) *peerRegion {
	if x.known == nil {
		x.known, x.barred = map[regionOnGPU]*peerRegion{}, map[gpuPair]time.Duration{}
	}
	r := x.known[regionOnGPU{k.ID, local}]
	if r == nil {
		r = new(peerRegion)
		x.known[regionOnGPU{k.ID, local}] = r
	} else if r.unmap != nil {
		r.unmap()
	}
	*r = peerRegion{description: about, secret: k.Secret}
	return r
}

// open maps a region that can be read in place. If that fails, it is staged.
func (r *peerRegion) open(local *gpu.Device, fd int) {
	var whole []byte
	switch r.placement {
	case shared:
		if m, err := local.Import(fd, int(r.total)); err == nil {
			whole, r.unmap = m.Bytes, m.Close
		}
	case legacy:
		if m, err := local.OpenIPC(r.handle); err == nil {
			whole, r.unmap = m.Bytes, m.Close
		}
	}
	if whole != nil && uint64(len(whole)) >= r.total {
		r.bytes = whole[r.offset:][:r.size]
	}
}

func (x *peerRegions) free() {
	for _, r := range x.known {
		if r.unmap != nil {
			r.unmap()
		}
	}
}
