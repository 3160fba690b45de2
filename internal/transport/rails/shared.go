package rails

import (
	"slices"

	"github.com/serry-project/serry/device/rdma"
)

// On an rdma.SharedDomain, closing a connection does not stop its requests. This file implements the substitutes for that at each end:
//
//   - The initiator's requests use only staging buffers, which are not reused until those requests have completed.
//   - The target fences a connection by ending the registrations that it has granted to it.

// maxWriters limits piece.writers. A piece that reaches it is unpinned and registered again, with no writers.
const maxWriters = 4096

// quarantined holds the staging buffers of a closed connection until the adapter no longer uses them.
type quarantined struct {
	conn    rdma.Conn
	buffers []*Buffer
}

// Settled reports whether a closed End is known to have no write in flight.
func (e End) Settled() bool {
	d, shared := e.Rail.domain.(rdma.SharedDomain)
	if !shared {
		return false
	}
	_, writes := d.Pending(e.Conn)
	return writes == 0
}

// PutAll takes back the staging buffers of a closed End's unfinished requests. They are reused only once the adapter is done with them.
func (e End) PutAll(buffers []*Buffer) {
	r := e.Rail
	r.mu.Lock()
	defer r.mu.Unlock()
	r.quarantine = append(r.quarantine, quarantined{e.Conn, buffers})
	r.endQuarantine()
}

// endQuarantine moves the buffers that the adapter no longer uses to the spare list. The caller holds r.mu.
func (r *Rail) endQuarantine() {
	d, shared := r.domain.(rdma.SharedDomain)
	r.quarantine = slices.DeleteFunc(r.quarantine, func(q quarantined) bool {
		if shared && len(q.buffers) > 0 {
			if reads, writes := d.Pending(q.conn); reads+writes > 0 {
				r.trimLater()
				return false
			}
		}
		for _, b := range q.buffers {
			r.put(b)
		}
		return true
	})
}

// Fence ends the registrations through which a lane on a shared endpoint could still write. Other lanes that hold the same grants are
// refused once, and then ask again. It does nothing for a nil Set.
func (s *Set) Fence(lane uint64) {
	if s != nil && s.hasWriters.Load() {
		s.unpinIf(func(x piece) bool { return x.writers.has(lane) })
	}
}

// FenceAll ends every registration on a shared endpoint, which invalidates the grants of all lanes. It does nothing for a nil Set.
func (s *Set) FenceAll() {
	if s != nil {
		s.unpinIf(func(x piece) bool { return x.rail.limits.shared })
	}
}

// unpinIf ends the chosen registrations of all regions.
func (m *memory) unpinIf(chosen func(piece) bool) {
	m.mu.RLock()
	all := slices.Clone(m.bySlot)
	m.mu.RUnlock()
	for _, p := range all {
		if p != nil {
			p.mu.Lock()
			p.unpinIf(chosen)
			p.mu.Unlock()
		}
	}
}

// lanes is a set of lane ids. It stores the first id without allocating.
type lanes struct {
	count  int
	first  uint64
	others []uint64
}

func (s *lanes) has(lane uint64) bool {
	return s.count > 0 && s.first == lane || slices.Contains(s.others, lane)
}

func (s *lanes) add(lane uint64) {
	switch {
	case s.has(lane):
		return
	case s.count == 0:
		s.first = lane
	default:
		s.others = append(s.others, lane)
	}
	s.count++
}

func (p *pinned) unpinIf(chosen func(piece) bool) {
	p.pieces = slices.DeleteFunc(p.pieces, func(x piece) bool {
		if !chosen(x) {
			return false
		}
		x.rail.domain.Deregister(x.Memory)
		return true
	})
}
