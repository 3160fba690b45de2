package rma

import (
	"context"
	"errors"
	"os"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// peerImports holds a Remote's mappings of the target's GPU memory. Mapping or unmapping may synchronise the GPU, so each allocation is
// mapped only once, however many keys refer to it. It stays mapped when those keys are revoked or the lane ends. It is unmapped when the
// target frees it or exits, or when the Remote is closed. A mapping gives no right to read: every read is validated by its key.
type peerImports struct {
	mu   sync.Mutex
	byID map[importKey]*peerMapping
}

// importKey identifies one allocation of the target as mapped on one local GPU.
type importKey struct {
	id    uint64 // gpu.Export.ID
	local *gpu.Device
}

// peerMapping is a reference-counted mapping of a peer's GPU memory. Its last user unmaps it.
type peerMapping struct {
	*gpu.Memory
	users atomic.Int32
}

func newPeerMapping(m *gpu.Memory) *peerMapping {
	x := &peerMapping{Memory: m}
	x.retain()
	return x
}

func (m *peerMapping) retain() { m.users.Add(1) }

func (m *peerMapping) release() {
	if m.users.Add(-1) == 0 {
		m.Close()
	}
}

// acquire returns the mapping of a shared region's allocation, which the caller must release. If it creates the mapping, it takes over
// m.lifeline, a descriptor that reaches end of file when the target frees the allocation. Only a lane of p may call it.
func (x *peerImports) acquire(p *pool, local *gpu.Device, about *description, m *peerMessage) (*peerMapping, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	key := importKey{about.id, local}
	mapping := x.byID[key]
	if mapping == nil {
		if m.lifeline == noFile {
			return nil, errors.New("the peer has sent no descriptors for its GPU memory")
		}
		memory, err := local.Import(m.fd, int(about.total))
		if err != nil {
			return nil, err
		}
		if x.byID == nil {
			x.byID = map[importKey]*peerMapping{}
		}
		lifeline := os.NewFile(uintptr(m.lifeline), "lifeline")
		mapping, m.lifeline = newPeerMapping(memory), noFile
		x.byID[key] = mapping
		p.goroutines.Go(func() {
			defer bug.Caught()
			x.keep(p.ctx, key, lifeline)
		})
	}
	mapping.retain()
	return mapping, nil
}

// keep holds a mapping until its lifeline or ctx ends.
func (x *peerImports) keep(ctx context.Context, key importKey, lifeline *os.File) {
	defer lifeline.Close()
	defer context.AfterFunc(ctx, func() { _ = lifeline.Close() })()
	_, _ = lifeline.Read(make([]byte, 1)) // nothing is ever written
	x.mu.Lock()
	mapping := x.byID[key]
	delete(x.byID, key)
	x.mu.Unlock()
	mapping.release()
}
